# Replace the targets with your own. The alerts and the Grafana dashboard rely on the job names.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # geo-diloco bootstrap --http-port 31331
  - job_name: geo-diloco-bootstrap
    static_configs:
      - targets: ["127.0.0.1:31331"]

  # The founder and every standby, started with --metrics 31350. Any of them can become the syncer.
  - job_name: geo-diloco-server
    static_configs:
      - targets: ["127.0.0.1:31350"]

  # Optional. Learners and followers come and go, so no alert fires when one is down.
  - job_name: geo-diloco-learner
    static_configs:
      - targets: []
