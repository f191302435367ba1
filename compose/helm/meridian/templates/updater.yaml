{{- $name := printf "%s-updater" .Release.Name }}
{{- $labels := dict "app.kubernetes.io/name" "meridian-updater" "app.kubernetes.io/instance" .Release.Name }}
{{- $scheme := ternary "https" "http" .Values.tls }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [list]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
---
# Replaces each outdated pod when its node can be stopped. Its log says what an update waits for.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels: {{ toJson $labels }}
    spec:
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      {{- /* It runs wherever a node may run, so that taints can't keep it from starting. */}}
      {{- $tolerations := list }}
      {{- range .Values.datacenters }}
      {{- $tolerations = concat $tolerations (.tolerations | default list) }}
      {{- end }}
      tolerations: {{ $tolerations | default list | uniq | toJson }}
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: updater
          image: {{ include "meridian.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - updater
            - --selector=app.kubernetes.io/name=meridian,app.kubernetes.io/instance={{ .Release.Name }}
            - --address={{ $scheme }}://{pod}.{datacenter}.{{ .Release.Namespace }}.svc.cluster.local:9001
            {{- if .Values.tls }}
            - --ca-file=/authority/ca.pem
            {{- end }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
      {{- if .Values.tls }}
          volumeMounts:
            - {name: authority, mountPath: /authority, readOnly: true}
      volumes:
        # It gets the certificate of the CA from the Secret of a node, and none of its keys.
        - name: authority
          secret:
            secretName: {{ (first .Values.datacenters).name }}-1
            items: [{key: tls.ca.pem, path: ca.pem}]
      {{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: meridian, app.kubernetes.io/instance: {{ .Release.Name }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9001}]
      from:
        - podSelector:
            matchLabels: {{ toJson $labels }}
{{- end }}
