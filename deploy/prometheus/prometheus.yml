# Scrapes a broker on this machine. For a broker on another one, set metricsExporterType=PROM there
# and use port 5557.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: peregrine
    static_configs:
      - targets: ["127.0.0.1:10920"]
