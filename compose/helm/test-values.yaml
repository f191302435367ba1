# Two datacenters in one Kubernetes cluster, with every option that changes an object. Used by test.sh.
image: {repository: example/meridian, tag: test}
imagePullSecrets: [{name: registry}]
datacenters:
  - name: dc-a
    nodes: 3
    storage:
      class: local-ssd
      size: 2Ti
      disks: [{name: a, size: 4Ti}, {name: b, size: 4Ti, class: local-hdd, type: hdd}]
    nodeSelector: {topology.kubernetes.io/zone: a}
    tolerations: [{key: storage, operator: Exists, effect: NoSchedule}]
    external:
      enabled: true
      annotations: {external-dns.alpha.kubernetes.io/hostname: "{node}.example.com"}
  - name: dc-b
    nodes: 1
    storage: {size: 100Gi}
operator: {enabled: true, clusterName: test}
tls: false
service: {type: LoadBalancer, annotations: {example.com/internal: "true"}, s3Port: 80}
podAnnotations: {prometheus.io/scrape: "true", prometheus.io/port: "9001"}
env: [{name: MERIDIAN_LOG, value: debug}]
csi: {enabled: true, sidecars: {repository: example/sig-storage}}
settings: |
  [oidc]
  ca = "oidc.pem"
  [kms]
  url = "http://127.0.0.1:1/v1/transit"
  token = "/files/kms-token"
files: {secrets: [kms], configMaps: [oidc]}
networkPolicy: {restFrom: [{podSelector: {matchLabels: {app: prometheus}}}]}
monitoring: {enabled: true, labels: {release: prometheus}, token: {name: monitoring, key: token}}
