# Routes the alerts of alerts.yml by severity. No notification is sent until you fill in the receivers.
route:
  receiver: tickets
  # One notification covers all shards or nodes of a cluster.
  group_by: [job, alertname]
  group_wait: 30s
  group_interval: 5m
  repeat_interval: 12h
  routes:
    - matchers: [severity="page"]
      receiver: pager
      repeat_interval: 1h
    - matchers: [severity="info"]
      receiver: silent

receivers:
  - name: pager
    # pagerduty_configs:
    #   - routing_key_file: /etc/alertmanager/pagerduty-key
    #     description: "{{ (index .Alerts 0).Annotations.summary }}"
    #     details:
    #       runbook: "{{ (index .Alerts 0).Annotations.runbook }}"
  - name: tickets
    # slack_configs:
    #   - api_url_file: /etc/alertmanager/slack-url
    #     send_resolved: true
    #     text: |-
    #       {{ range .Alerts }}{{ .Annotations.summary }}. {{ .Annotations.description }} `{{ .Annotations.runbook }}`
    #       {{ end }}
  - name: silent

# A cause suppresses its symptoms.
inhibit_rules:
  - source_matchers: [alertname="NodeNomadMajorityDown"]
    target_matchers: ['alertname=~"NodeNomad(NodeDown|NoQuorum|ShardsUnderReplicated|RequestsFailing)"']
    equal: [job]
  - source_matchers: ['alertname=~"NodeNomad(MajorityDown|NoQuorum)"']
    target_matchers: ['alertname=~"NodeNomad(NodeIsolated|ShardWithoutLeader|ShardsUnavailable)"']
    equal: [job]
  - source_matchers: [alertname="NodeNomadRequestsFailing", severity="page"]
    target_matchers: [alertname="NodeNomadRequestsFailing", severity="warn"]
    equal: [job]
  - source_matchers: [alertname="NodeNomadDiskFull"]
    target_matchers: [alertname="NodeNomadDiskFilling"]
    equal: [job, instance]
  - source_matchers: [alertname="NodeNomadDiskHung"]
    target_matchers: ['alertname=~"NodeNomad(SlowFsync|WriteBackpressure|SlowRequests)"']
    equal: [job, instance]
