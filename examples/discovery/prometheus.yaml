# Scrapes the exposed port of each container with the label prometheus.io/scrape=true, on all hosts.
scrape_configs:
  - job_name: containers
    scrape_interval: 15s
    docker_sd_configs:
      - host: unix:///run/weft/docker.sock
        refresh_interval: 5s
        filters: [{name: label, values: [prometheus.io/scrape=true]}]
    relabel_configs:
      - {source_labels: [__meta_docker_container_label_weft_internal_host], target_label: host}
