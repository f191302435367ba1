{{- range $datacenter := .Values.datacenters }}
{{- $context := dict "root" $ "datacenter" $datacenter }}
---
# Gives each node a DNS name, such as dc-a-1.dc-a.NAMESPACE.svc.cluster.local. The name is published before the node is
# ready, because nodes must reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $datacenter.name }}
  labels: {{- include "meridian.labels" $context | nindent 4 }}
    meridian/service: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "meridian.selector" $context | nindent 4 }}
  ports:
    - {name: s3, port: 9000, targetPort: s3}
    - {name: rest, port: 9001, targetPort: rest}
    - {name: metadata, port: 9002, targetPort: metadata}
    - {name: data, port: 9003, targetPort: data}
    - {name: gossip, port: 9004, targetPort: gossip, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $datacenter.name }}-clients
  labels: {{- include "meridian.labels" $context | nindent 4 }}
  {{- with $.Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  selector: {{- include "meridian.selector" $context | nindent 4 }}
  ports:
    - {name: s3, port: {{ $.Values.service.s3Port }}, targetPort: s3}
    {{- if $.Values.service.rest }}
    - {name: rest, port: 9001, targetPort: rest}
    {{- end }}
{{- if and $datacenter.external $datacenter.external.enabled }}
{{- range $number := untilStep 1 (int (add1 $datacenter.nodes)) 1 }}
{{- $pod := printf "%s-%d" $datacenter.name $number }}
---
# The nodes of other datacenters reach this node through this Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels: {{- include "meridian.labels" $context | nindent 4 }}
  {{- with $datacenter.external.annotations }}
  annotations: {{- toYaml . | replace "{node}" $pod | nindent 4 }}
  {{- end }}
spec:
  type: {{ $datacenter.external.type | default "LoadBalancer" }}
  publishNotReadyAddresses: true
  selector:
    {{- include "meridian.selector" $context | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: metadata, port: 9002, targetPort: metadata}
    - {name: data, port: 9003, targetPort: data}
{{- end }}
{{- end }}
{{- end }}
