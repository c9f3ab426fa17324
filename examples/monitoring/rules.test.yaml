# Tests that each alert fires, and that a healthy router raises none. Run:
#   promtool test rules rules.test.yaml
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: a healthy router raises no alert
    interval: 1m
    input_series:
      - {series: 'up{job="weft", instance="a"}', values: 1x60}
      - {series: 'weft_ready{instance="a"}', values: 1x60}
      - {series: 'weft_encryption{job="weft", instance="a"}', values: 0x60}
      - {series: 'weft_problems{job="weft", instance="a", code="no-secret", severity="warning"}', values: 1x60}
      - {series: 'weft_vip_backends{instance="a", vip="192.0.2.50"}', values: 2x60}
      - {series: 'weft_dropped_frames_total{instance="a", reason="policy-isolated"}', values: 0+6000x60}
      - {series: 'weft_dropped_frames_total{instance="a", reason="policy-broadcast"}', values: 0+6000x60}
      - {series: 'weft_peers{instance="a", reachable="false"}', values: 0x60}
      - {series: 'weft_last_contact_age_seconds{instance="a"}', values: 2x60}
      - {series: 'weft_ipam_free_addresses{instance="a"}', values: 900000x60}
      - {series: 'weft_ipam_range_addresses{instance="a"}', values: 1048576x60}
      - {series: 'weft_cni_call_failures_total{instance="a", verb="add"}', values: 0x60}
      - {series: 'weft_cni_call_duration_seconds_bucket{instance="a", verb="add", le="0.05"}', values: 0+10x60}
      - {series: 'weft_cni_call_duration_seconds_bucket{instance="a", verb="add", le="+Inf"}', values: 0+10x60}
      - {series: 'weft_dropped_frames_total{instance="a", reason="link-local"}', values: 0+6000x60}
    alert_rule_test:
      - {alertname: WeftRouterDown, eval_time: 1h}
      - {alertname: WeftError, eval_time: 1h}
      - {alertname: WeftVipWithoutBackend, eval_time: 1h}
      - {alertname: WeftNotReady, eval_time: 1h}
      - {alertname: WeftPeersUnreachable, eval_time: 1h}
      - {alertname: WeftIsolated, eval_time: 1h}
      - {alertname: WeftAddressesLow, eval_time: 1h}
      - {alertname: WeftPodsFailToStart, eval_time: 1h}
      - {alertname: WeftPodsStartSlowly, eval_time: 1h}
      - {alertname: WeftFramesDropped, eval_time: 1h}
      - {alertname: WeftEncryptionDiffers, eval_time: 1h}
      - {alertname: WeftWarnings, eval_time: 1h}

  - name: a range without addresses (--range none) does not run out
    interval: 1m
    input_series:
      - {series: 'weft_ipam_free_addresses{instance="a"}', values: 0x60}
      - {series: 'weft_ipam_range_addresses{instance="a"}', values: 0x60}
    alert_rule_test:
      - {alertname: WeftAddressesLow, eval_time: 1h}

  - name: every alert fires
    interval: 1m
    input_series:
      - {series: 'up{job="weft", instance="a"}', values: 0x60}
      - {series: 'weft_ready{instance="a"}', values: 0x60}
      - {series: 'weft_encryption{job="weft", instance="a"}', values: 1x60}
      - {series: 'weft_encryption{job="weft", instance="b"}', values: 0x60}
      - {series: 'weft_problems{job="weft", instance="a", code="limit-exceeded", severity="warning"}', values: 1x60}
      - {series: 'weft_problems{instance="a", code="docker-plugin-down", severity="error"}', values: 1x60}
      - {series: 'weft_vip_backends{instance="a", vip="192.0.2.50"}', values: 0x60}
      - {series: 'weft_peers{instance="a", reachable="false"}', values: 2x60}
      - {series: 'weft_last_contact_age_seconds{instance="a"}', values: 90x60}
      - {series: 'weft_site_reachable{instance="a", site="paris"}', values: 0x60}
      - {series: 'weft_bad_link{instance="a", site="oslo", to="oslo1"}', values: 1x60}
      - {series: 'weft_gossip_sessions_lost_total{instance="a"}', values: 0+1x60}
      - {series: 'weft_ipam_free_addresses{instance="a"}', values: 64x60}
      - {series: 'weft_ipam_range_addresses{instance="a"}', values: 1024x60}
      - {series: 'weft_ipam_duplicate_addresses{instance="a", settlement="disconnected"}', values: 1x60}
      - {series: 'weft_ipam_duplicates_total{instance="a", settlement="replaced"}', values: 0x30 1x29}
      - {series: 'weft_ipam_unowned_addresses{instance="a"}', values: 22x60}
      - {series: 'weft_cni_call_failures_total{instance="a", verb="add"}', values: 0+1x60}
      - {series: 'weft_cni_call_duration_seconds_bucket{instance="a", verb="add", le="1.0"}', values: 0x60}
      - {series: 'weft_cni_call_duration_seconds_bucket{instance="a", verb="add", le="2.5"}', values: 0+10x60}
      - {series: 'weft_cni_call_duration_seconds_bucket{instance="a", verb="add", le="+Inf"}', values: 0+10x60}
      - {series: 'weft_reconcile_failures_total{instance="a", part="bridge"}', values: 0+1x60}
      - {series: 'weft_dropped_frames_total{instance="a", reason="no-path"}', values: 0+1200x60}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="WeftRouterDown", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftError", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftVipWithoutBackend", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftNotReady", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftPeersUnreachable", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftSiteUnreachable", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftLinkBad", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftIsolated", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftSessionsUnstable", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftAddressesLow", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftAddressConflict", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftAddressWasDuplicated", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftAddressesWithoutOwner", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftPodsFailToStart", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftPodsStartSlowly", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftReconcileFailing", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftFramesDropped", severity="warning"}', value: 1}
          - {labels: '{alertname="WeftEncryptionDiffers", severity="critical"}', value: 1}
          - {labels: '{alertname="WeftWarnings", severity="warning"}', value: 1}
    alert_rule_test:
      - alertname: WeftError
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, code: docker-plugin-down}
            exp_annotations:
              summary: a reports the error docker-plugin-down
              description: "`weft status` on that host shows what is wrong and what to do."
      - {alertname: WeftPeersUnreachable, eval_time: 5m} # not before ten minutes
