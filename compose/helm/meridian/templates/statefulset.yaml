{{- range $datacenter := .Values.datacenters }}
{{- $context := dict "root" $ "datacenter" $datacenter }}
{{- $hasFiles := or $.Values.files.secrets $.Values.files.configMaps }}
{{- /* A server-side apply can't remove the `rollingUpdate` that Kubernetes has added to a StatefulSet of 0.1.0. */}}
{{- $present := lookup "apps/v1" "StatefulSet" $.Release.Namespace $datacenter.name }}
{{- if dig "spec" "updateStrategy" "rollingUpdate" false $present }}
{{- range dig "metadata" "managedFields" list $present }}
{{- if eq .operation "Apply" }}
{{- $patch := `{"spec":{"updateStrategy":{"type":"OnDelete","rollingUpdate":null}}}` }}
{{- $command := printf "kubectl -n %s patch statefulset %s -p '%s'" $.Release.Namespace $datacenter.name $patch }}
{{- fail (printf "the chart now replaces pods by itself. First run this, which restarts nothing: %s" $command) }}
{{- end }}
{{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $datacenter.name }}
  labels: {{- include "meridian.labels" $context | nindent 4 }}
spec:
  replicas: {{ $datacenter.nodes }}
  serviceName: {{ $datacenter.name }}
  ordinals:
    start: 1
  # Pods start in parallel, because nodes wait for each other at startup. Kubernetes would then update a pod while one
  # with a lower number is down, so the updater replaces the pods instead.
  podManagementPolicy: Parallel
  updateStrategy:
    type: OnDelete
    rollingUpdate: null
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels: {{- include "meridian.selector" $context | nindent 6 }}
  template:
    metadata:
      labels: {{- include "meridian.labels" $context | nindent 8 }}
      {{- with $.Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # This includes the hook below. A node then announces its shutdown for five seconds, and gives its work to others.
      terminationGracePeriodSeconds: 180
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $datacenter.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $datacenter.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if $.Values.separateMachines }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: meridian
                  app.kubernetes.io/instance: {{ $.Release.Name }}
      {{- end }}
      initContainers:
        # Copies the files of this pod's node out of the mounted Secrets. The mounted files are readable by the group,
        # which the node does not accept. They also include the keys of the other nodes, which this node must not see.
        - name: configuration
          image: {{ include "meridian.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command:
            - /bin/sh
            - -euc
            - |
              umask 077
              if [ ! -e "/nodes/$POD_NAME/node.toml" ]; then
                  echo "The Secret $POD_NAME is missing, or has no node.toml: run nodes.sh secrets" >&2
                  exit 1
              fi
              cp -rLf "/nodes/$POD_NAME/." /cluster/
              {{- if $hasFiles }}
              cp -Lf /files/* /cluster/
              {{- end }}
              {{- range $datacenter.storage.disks }}
              mkdir -p /disks/{{ .name }}/node
              {{- end }}
              chmod u+w /cluster/node.toml
              printf '\n%s\n' "$SETTINGS" >>/cluster/node.toml
          env:
            - name: SETTINGS
              value: {{ include "meridian.settings" $context | quote }}
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: nodes, mountPath: /nodes, readOnly: true}
            - {name: cluster, mountPath: /cluster}
            {{- if $hasFiles }}
            - {name: files, mountPath: /files, readOnly: true}
            {{- end }}
            {{- range $datacenter.storage.disks }}
            - {name: disk-{{ .name }}, mountPath: /disks/{{ .name }}}
            {{- end }}
      containers:
        - name: node
          image: {{ include "meridian.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args: [node, --config, /cluster/node.toml]
          env:
            - name: MERIDIAN_DATA
              value: /data/node
            # For commands in the container, such as `kubectl exec dc-a-1 -- meridian ready`.
            - name: MERIDIAN_ENDPOINT
              value: {{ ternary "https" "http" $.Values.tls }}://127.0.0.1:9001
            {{- if $.Values.tls }}
            - name: MERIDIAN_CA_FILE
              value: /cluster/tls/ca.pem
            {{- end }}
            {{- with $.Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: s3, containerPort: 9000}
            - {name: rest, containerPort: 9001}
            - {name: metadata, containerPort: 9002}
            - {name: data, containerPort: 9003}
            - {name: gossip, containerPort: 9004, protocol: UDP}
          # The drain of a machine waits only until the other pods are ready, and their nodes may still be catching up.
          # The pod ends after the hook, whatever its result.
          lifecycle:
            preStop:
              exec:
                command: [meridian, node, can-stop, --wait, 60s]
          # A starting node waits for the other nodes of its datacenter, and may read much of its disk before it opens
          # its ports. The startup probe allows an hour for that. The liveness probe begins once the node has been
          # ready.
          startupProbe:
            httpGet: {path: /readyz, port: rest, scheme: {{ ternary "HTTPS" "HTTP" $.Values.tls }}}
            periodSeconds: 5
            failureThreshold: 720
          readinessProbe:
            httpGet: {path: /readyz, port: rest, scheme: {{ ternary "HTTPS" "HTTP" $.Values.tls }}}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: rest, scheme: {{ ternary "HTTPS" "HTTP" $.Values.tls }}}
            periodSeconds: 20
            timeoutSeconds: 20
            failureThreshold: 6
          securityContext: *restricted
          resources: {{- toYaml $.Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster, mountPath: /cluster, readOnly: true}
            {{- if $hasFiles }}
            - {name: files, mountPath: /files, readOnly: true}
            {{- end }}
            {{- range $datacenter.storage.disks }}
            - {name: disk-{{ .name }}, mountPath: /disks/{{ .name }}}
            {{- end }}
      volumes:
        - name: cluster
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- if $hasFiles }}
        - name: files
          projected:
            defaultMode: 0440
            sources:
              {{- range $.Values.files.secrets }}
              - secret: {name: {{ . | quote }}}
              {{- end }}
              {{- range $.Values.files.configMaps }}
              - configMap: {name: {{ . | quote }}}
              {{- end }}
        {{- end }}
        - name: nodes
          projected:
            defaultMode: 0440
            sources:
              {{- /* Lists the Secrets of the maximum number of nodes (values.schema.json), so that adding a node does
                     not change the pod template and restart the other pods. */}}
              {{- range $number := untilStep 1 21 1 }}
              {{- $pod := printf "%s-%d" $datacenter.name $number }}
              - secret:
                  name: {{ $pod }}
                  optional: true
                  items:
                    {{- range $file := list "node.toml" "secrets.toml" "kms.toml" "tls/ca.pem" "tls/node.pem"
                          "tls/node.key" "client-tls/cert.pem" "client-tls/key.pem" "new-datacenter" }}
                    - {key: {{ $file | replace "/" "." }}, path: {{ $pod }}/{{ $file }}}
                    {{- end }}
              {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $datacenter.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $datacenter.storage.size }}
    {{- range $datacenter.storage.disks }}
    - metadata:
        name: disk-{{ .name }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .class | default $datacenter.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .size }}
    {{- end }}
{{- end }}
