apiVersion: 1
providers:
  - name: NodeNomad
    type: file
    options:
      path: /etc/grafana/dashboards
