# promtool test rules rules.days.test.yml
# These tests span more than a week, which takes too long at the evaluation interval of rules.test.yml.
rule_files: [rules.yml]
evaluation_interval: 30m
tests:
  - name: age and verification alerts keep firing while the vault is locked for an hour a day
    interval: 5m
    input_series:
      - {series: 'drkit_source_recovery_points{cluster="docfast",source="database/a"}', values: "3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11"}
      - {series: 'drkit_source_last_success_timestamp_seconds{cluster="docfast",source="database/a"}', values: "0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11"}
      - {series: 'drkit_source_age_limit_seconds{cluster="docfast",source="database/a"}', values: "25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11"}
      - {series: 'drkit_source_read_timestamp_seconds{cluster="docfast",source="database/a"}', values: "0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11"}
    alert_rule_test:
      - eval_time: 23h30m
        alertname: DrkitSourceTooOld
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/a, severity: critical}
            exp_annotations:
              summary: "docfast: the newest backup of database/a is 23h 30m 0s old"
              description: "The backup is older than the vault's schedule allows. Backups are failing or not running."
              runbook: runbooks/alerts/backup-is-late.md
      - eval_time: 193h
        alertname: DrkitSourceNotVerified
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/a, severity: warning}
            exp_annotations:
              summary: "docfast: no backup of database/a has had a deep verification"
              description: "The source has had backups for eight days, but no deep verification has covered it."
              runbook: runbooks/alerts/not-verified.md

  - name: missing verification, missing recovery key and uncovered volumes alert
    interval: 5m
    input_series:
      - {series: 'drkit_verification_timestamp_seconds{cluster="docfast",level="any"}', values: "0x2400"}
      - {series: 'drkit_verification_timestamp_seconds{cluster="docfast",level="restored"}', values: "0x2400"}
      - {series: 'drkit_verification_age_limit_seconds{cluster="docfast"}', values: "691200x2400"}
      - {series: 'drkit_source_recovery_points{cluster="docfast",source="database/a"}', values: "3x2400"}
      - {series: 'drkit_source_read_timestamp_seconds{cluster="docfast",source="database/a"}', values: "0x2400"}
      - {series: 'drkit_recovery_key_ok{cluster="docfast"}', values: "0x2400"}
      - {series: 'drkit_uncovered_volumes{cluster="docfast"}', values: "2x2400"}
    alert_rule_test:
      - {eval_time: 192h, alertname: DrkitNotVerified, exp_alerts: []}
      - eval_time: 194h
        alertname: DrkitNotVerified
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: the last deep verification is 8d 2h 0m 0s old"
              description: "`drkit verify --deep` is failing or not running."
              runbook: runbooks/alerts/not-verified.md
      - {eval_time: 191h, alertname: DrkitSourceNotVerified, exp_alerts: []}
      - eval_time: 193h
        alertname: DrkitSourceNotVerified
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/a, severity: warning}
            exp_annotations:
              summary: "docfast: no backup of database/a has had a deep verification"
              description: "The source has had backups for eight days, but no deep verification has covered it."
              runbook: runbooks/alerts/not-verified.md
      - eval_time: 2h
        alertname: DrkitRecoveryKeyUnusable
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: the recovery key is missing or would not open everything"
              description: "If the machine that runs drkit is lost, the vaults cannot be decrypted. Run `drkit status`."
              runbook: runbooks/alerts/not-backed-up.md
      - eval_time: 25h
        alertname: DrkitUncoveredVolumes
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: 2 volumes are not backed up"
              description: "The data on these volumes would be lost with their nodes."
              runbook: runbooks/alerts/not-backed-up.md
