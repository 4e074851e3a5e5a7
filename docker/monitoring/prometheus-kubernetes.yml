# Scrapes the pods of docker/kubernetes.yaml in the namespace "default", at any number of replicas.
# docs/kubernetes.md creates the token and the certificate. Paths are relative to this file.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: coterie
    scheme: https
    params: {format: [prometheus]}
    authorization: {credentials_file: prometheus.token}
    # Targets are pod addresses, which no certificate can name in advance.
    tls_config: {ca_file: tls.crt, server_name: coterie.default.svc}
    # The headless service has a record for each pod, ready or not. With IPv6, use AAAA.
    dns_sd_configs:
      - {names: [coterie.default.svc.cluster.local], type: A, port: 8001}
