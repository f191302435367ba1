# Lists the nodes of three-by-three.yml. With three-datacenters.yml, the six missing nodes appear as targets that are
# down.
global:
  scrape_interval: 5s
scrape_configs:
  - job_name: meridian
    static_configs:
      - labels: {datacenter: dc-a}
        targets: ["dc-a-1.lan:9001", "dc-a-2.lan:9011", "dc-a-3.lan:9021"]
      - labels: {datacenter: dc-b}
        targets: ["dc-b-1.lan:9101", "dc-b-2.lan:9111", "dc-b-3.lan:9121"]
      - labels: {datacenter: dc-c}
        targets: ["dc-c-1.lan:9201", "dc-c-2.lan:9211", "dc-c-3.lan:9221"]
