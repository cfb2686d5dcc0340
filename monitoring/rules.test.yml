# promtool test rules rules.test.yml
# One cluster that is well at first. Time begins at 0, so `time()` is how long a story has lasted.
rule_files: [rules.yml]
evaluation_interval: 5m
tests:
  - name: a cluster that is well, whose metrics are asked every five minutes, raises nothing
    interval: 5m
    input_series:
      - {series: 'drkit_collected_timestamp_seconds{cluster="docfast"}', values: "0+300x300"}
      - {series: 'drkit_standing{cluster="docfast",verdict="would be lost"}', values: "0x300"}
      - {series: 'drkit_vault_up{cluster="docfast",vault="cluster"}', values: "1x300"}
      - {series: 'drkit_source_copies{cluster="docfast",source="database/a",kind="database",vault="databases"}', values: "9x300"}
      - {series: 'drkit_source_last_success_timestamp_seconds{cluster="docfast",source="database/a",kind="database",vault="databases"}', values: "0x71 21600x71 43200x71 64800x71"}
      - {series: 'drkit_source_age_limit_seconds{cluster="docfast",source="database/a",kind="database",vault="databases"}', values: "25200x300"}
      - {series: 'drkit_source_result{cluster="docfast",source="database/a",kind="database",vault="databases",result="failed"}', values: "0x300"}
      - {series: 'drkit_source_proven_timestamp_seconds{cluster="docfast",source="database/a",kind="database",vault="databases"}', values: "1x300"}
      - {series: 'drkit_verification_timestamp_seconds{cluster="docfast",level="restored"}', values: "0x300"}
      - {series: 'drkit_restore_success{cluster="docfast",target="spare"}', values: "1x300"}
      - {series: 'drkit_drill_outcome{cluster="docfast",scenario="worker-down",outcome="lost"}', values: "0x300"}
      - {series: 'drkit_drill_outcome{cluster="docfast",scenario="worker-down",outcome="exceeded"}', values: "0x300"}
      - {series: 'drkit_job_failing{cluster="docfast",job_name="backup",kind="backup"}', values: "0x300"}
      - {series: 'drkit_job_next_due_timestamp_seconds{cluster="docfast",job_name="backup",kind="backup"}', values: "90000x300"}
      - {series: 'drkit_escrow_timestamp_seconds{cluster="docfast"}', values: "1x300"}
      - {series: 'drkit_escrow_outdated{cluster="docfast"}', values: "0x300"}
      - {series: 'drkit_uncovered_volumes{cluster="docfast"}', values: "0x300"}
    alert_rule_test:
      - {eval_time: 23h, alertname: DrkitWouldBeLost, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitSourceNeverBackedUp, exp_alerts: []}
      - {eval_time: 6h, alertname: DrkitSourceTooOld, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitSourceTooOld, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitSourceFailed, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitVaultDown, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitNotProven, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitSourceNotProven, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitRestoreFailed, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitDrillLostData, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitDrillExceeded, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitJobFailing, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitJobMissed, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitEscrowMissing, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitUncoveredVolumes, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitMetricsStale, exp_alerts: []}
      - {eval_time: 23h, alertname: DrkitMetricsAbsent, exp_alerts: []}
    promql_expr_test:
      - expr: drkit:source_age:seconds
        eval_time: 13h
        exp_samples:
          - {labels: 'drkit:source_age:seconds{cluster="docfast",source="database/a",kind="database",vault="databases"}', value: 3600}

  - name: a source whose runs stop coming is too old after its limit, and well again after the next run
    interval: 5m
    input_series:
      - {series: 'drkit_source_copies{cluster="docfast",source="database/a"}', values: "9x200"}
      - {series: 'drkit_source_last_success_timestamp_seconds{cluster="docfast",source="database/a"}', values: "0x100 30000x100"}
      - {series: 'drkit_source_age_limit_seconds{cluster="docfast",source="database/a"}', values: "25200x200"}
    alert_rule_test:
      - {eval_time: 7h, alertname: DrkitSourceTooOld, exp_alerts: []}
      - eval_time: 8h
        alertname: DrkitSourceTooOld
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/a, severity: critical}
            exp_annotations:
              summary: "docfast: the newest backup of database/a is 8h 0m 0s old"
              description: "That is older than its vault's schedule allows: runs fail, or do not come."
              runbook: runbooks/alerts/backup-is-late.md
      - {eval_time: 9h, alertname: DrkitSourceTooOld, exp_alerts: []}

  - name: a source without any backup is named as that, and not as one that is too old
    interval: 5m
    input_series:
      - {series: 'drkit_source_copies{cluster="docfast",source="database/new"}', values: "0x50"}
      - {series: 'drkit_source_last_success_timestamp_seconds{cluster="docfast",source="database/new"}', values: "0x50"}
      - {series: 'drkit_source_age_limit_seconds{cluster="docfast",source="database/new"}', values: "1x50"}
      - {series: 'drkit_source_proven_timestamp_seconds{cluster="docfast",source="database/new"}', values: "0x50"}
      - {series: 'drkit_standing{cluster="docfast",verdict="would be lost"}', values: "1x50"}
    alert_rule_test:
      - eval_time: 2h
        alertname: DrkitSourceNeverBackedUp
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/new, severity: critical}
            exp_annotations:
              summary: "docfast: database/new has no whole backup"
              description: "It is configured or was found, and no recovery point has it whole."
              runbook: runbooks/alerts/backup-is-late.md
      - eval_time: 2h
        alertname: DrkitWouldBeLost
        exp_alerts:
          - exp_labels: {cluster: docfast, verdict: would be lost, severity: critical}
            exp_annotations:
              summary: "docfast: nothing could bring back a part of it"
              description: "`drkit status` says which, and why."
              runbook: runbooks/alerts/backup-is-late.md
      - {eval_time: 2h, alertname: DrkitSourceTooOld, exp_alerts: []}

  - name: failures of a run, a vault, a restore, a drill and a job are told by their names
    interval: 5m
    input_series:
      - {series: 'drkit_source_result{cluster="docfast",source="manifests",result="partial"}', values: "1x100"}
      - {series: 'drkit_vault_up{cluster="docfast",vault="cluster"}', values: "0x100"}
      - {series: 'drkit_restore_success{cluster="docfast",target="spare"}', values: "0x100"}
      - {series: 'drkit_drill_outcome{cluster="docfast",scenario="worker-down",outcome="lost"}', values: "1x100"}
      - {series: 'drkit_drill_outcome{cluster="docfast",scenario="drain",outcome="exceeded"}', values: "1x100"}
      - {series: 'drkit_job_failing{cluster="docfast",job_name="prune",kind="prune"}', values: "1x100"}
      - {series: 'drkit_job_next_due_timestamp_seconds{cluster="docfast",job_name="verify-deep",kind="verify-deep"}', values: "3600x100"}
      - {series: 'drkit_collected_timestamp_seconds{cluster="docfast"}', values: "0+300x100"}
    alert_rule_test:
      - eval_time: 7h
        alertname: DrkitSourceFailed
        exp_alerts:
          - exp_labels: {cluster: docfast, source: manifests, result: partial, severity: warning}
            exp_annotations:
              summary: "docfast: the last backup of manifests is partial"
              description: "An older one is there; this becomes DrkitSourceTooOld when the next runs fail as well."
              runbook: runbooks/alerts/backup-is-late.md
      - eval_time: 7h
        alertname: DrkitVaultDown
        exp_alerts:
          - exp_labels: {cluster: docfast, vault: cluster, severity: critical}
            exp_annotations:
              summary: "docfast: the vault cluster does not answer"
              description: "Nothing can be backed up there, and nothing restored from there."
              runbook: runbooks/alerts/vault-down.md
      - {eval_time: 5h, alertname: DrkitRestoreFailed, exp_alerts: []}
      - eval_time: 7h
        alertname: DrkitRestoreFailed
        exp_alerts:
          - exp_labels: {cluster: docfast, target: spare, severity: warning}
            exp_annotations:
              summary: "docfast: the last restore to spare did not come to its end"
              description: "Six hours after it was begun it is not finished."
              runbook: runbooks/alerts/not-proven.md
      - eval_time: 5m
        alertname: DrkitDrillLostData
        exp_alerts:
          - exp_labels: {cluster: docfast, scenario: worker-down, outcome: lost, severity: critical}
            exp_annotations:
              summary: "docfast: the drill worker-down lost acknowledged writes"
              description: "The next failure of this kind may lose them too."
              runbook: runbooks/alerts/drill-not-kept.md
      - eval_time: 5m
        alertname: DrkitDrillExceeded
        exp_alerts:
          - exp_labels: {cluster: docfast, scenario: drain, outcome: exceeded, severity: warning}
            exp_annotations:
              summary: "docfast: the drill drain exceeded its window"
              description: "A failure of this kind takes longer than was promised."
              runbook: runbooks/alerts/drill-not-kept.md
      - eval_time: 1h
        alertname: DrkitJobFailing
        exp_alerts:
          - exp_labels: {cluster: docfast, job_name: prune, kind: prune, severity: warning}
            exp_annotations:
              summary: "docfast: the job prune fails"
              description: "`drkit schedule show` says how its last run ended."
              runbook: runbooks/alerts/does-not-run.md
      - {eval_time: 90m, alertname: DrkitJobMissed, exp_alerts: []}
      - eval_time: 100m
        alertname: DrkitJobMissed
        exp_alerts:
          - exp_labels: {cluster: docfast, job_name: verify-deep, kind: verify-deep, severity: critical}
            exp_annotations:
              summary: "docfast: the job verify-deep did not run when it was due"
              description: "The scheduler does not run, or its machine was off."
              runbook: runbooks/alerts/does-not-run.md

  - name: what is old or unproven stays so while a vault is in use for an hour each day, and nothing is known of its sources
    interval: 5m
    input_series:
      - {series: 'drkit_source_copies{cluster="docfast",source="database/a"}', values: "3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11 3x275 _x11"}
      - {series: 'drkit_source_last_success_timestamp_seconds{cluster="docfast",source="database/a"}', values: "0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11"}
      - {series: 'drkit_source_age_limit_seconds{cluster="docfast",source="database/a"}', values: "25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11 25200x275 _x11"}
      - {series: 'drkit_source_proven_timestamp_seconds{cluster="docfast",source="database/a"}', values: "0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11 0x275 _x11"}
    alert_rule_test:
      - eval_time: 23h45m
        alertname: DrkitSourceTooOld
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/a, severity: critical}
            exp_annotations:
              summary: "docfast: the newest backup of database/a is 23h 45m 0s old"
              description: "That is older than its vault's schedule allows: runs fail, or do not come."
              runbook: runbooks/alerts/backup-is-late.md
      - eval_time: 193h
        alertname: DrkitSourceNotProven
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/a, severity: warning}
            exp_annotations:
              summary: "docfast: no backup of database/a was ever proven by a restore"
              description: "It has been backed up for eight days, and no deep verification took it."
              runbook: runbooks/alerts/not-proven.md

  - name: what nothing proves, what is kept nowhere else
    interval: 5m
    input_series:
      - {series: 'drkit_verification_timestamp_seconds{cluster="docfast",level="any"}', values: "0x2400"}
      - {series: 'drkit_verification_timestamp_seconds{cluster="docfast",level="restored"}', values: "0x2400"}
      - {series: 'drkit_proof_age_limit_seconds{cluster="docfast"}', values: "691200x2400"}
      - {series: 'drkit_source_copies{cluster="docfast",source="database/a"}', values: "3x2400"}
      - {series: 'drkit_source_proven_timestamp_seconds{cluster="docfast",source="database/a"}', values: "0x2400"}
      - {series: 'drkit_escrow_timestamp_seconds{cluster="docfast"}', values: "0x2400"}
      - {series: 'drkit_uncovered_volumes{cluster="docfast"}', values: "2x2400"}
    alert_rule_test:
      - {eval_time: 192h, alertname: DrkitNotProven, exp_alerts: []}
      - eval_time: 194h
        alertname: DrkitNotProven
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: the last proof of a backup by a restore is 8d 2h 0m 0s old"
              description: "`drkit verify --deep` does not run, does not end well, or was never run."
              runbook: runbooks/alerts/not-proven.md
      - {eval_time: 191h, alertname: DrkitSourceNotProven, exp_alerts: []}
      - eval_time: 193h
        alertname: DrkitSourceNotProven
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/a, severity: warning}
            exp_annotations:
              summary: "docfast: no backup of database/a was ever proven by a restore"
              description: "It has been backed up for eight days, and no deep verification took it."
              runbook: runbooks/alerts/not-proven.md
      - eval_time: 2h
        alertname: DrkitEscrowMissing
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: the escrow bundle is missing, or older than the keys"
              description: "Whoever loses this machine cannot open the vaults."
              runbook: runbooks/alerts/kept-nowhere-else.md
      - eval_time: 25h
        alertname: DrkitUncoveredVolumes
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: 2 volumes have data that no source has"
              description: "It would be lost with its node."
              runbook: runbooks/alerts/kept-nowhere-else.md

  - name: a scheduler that publishes after each job is missed when the next one should have ended, not before
    interval: 5m
    input_series:
      - {series: 'drkit_collected_timestamp_seconds{cluster="docfast"}', values: "0x200"}
      - {series: 'drkit_job_next_due_timestamp_seconds{cluster="docfast",job_name="backup/databases",kind="backup"}', values: "21600x200"}
    alert_rule_test:
      - {eval_time: 7h, alertname: DrkitMetricsStale, exp_alerts: []}
      - {eval_time: 7h, alertname: DrkitJobMissed, exp_alerts: []}
      - eval_time: 9h
        alertname: DrkitMetricsStale
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: drkit's metrics are 9h 0m 0s old"
              description: "Nobody asks any more, so no other alert can be believed."
              runbook: runbooks/alerts/does-not-run.md

  - name: a job that takes long is waited for as long as it took before, and no longer
    interval: 5m
    input_series:
      - {series: 'drkit_collected_timestamp_seconds{cluster="docfast"}', values: "0x300"}
      - {series: 'drkit_job_next_due_timestamp_seconds{cluster="docfast",job_name="verify-deep",kind="verify-deep"}', values: "21600x300"}
      - {series: 'drkit_job_last_start_timestamp_seconds{cluster="docfast",job_name="verify-deep",kind="verify-deep"}', values: "1000x300"}
      - {series: 'drkit_job_last_end_timestamp_seconds{cluster="docfast",job_name="verify-deep",kind="verify-deep"}', values: "19000x300"}
    alert_rule_test:
      - {eval_time: 12h30m, alertname: DrkitMetricsStale, exp_alerts: []}
      - eval_time: 14h
        alertname: DrkitMetricsStale
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: drkit's metrics are 14h 0m 0s old"
              description: "Nobody asks any more, so no other alert can be believed."
              runbook: runbooks/alerts/does-not-run.md

  - name: pods that push a part each are no jobs that did not come while they run
    interval: 5m
    input_series:
      - {series: 'drkit_collected_timestamp_seconds{cluster="docfast",vault="databases"}', values: "0x71 21600x71"}
      - {series: 'drkit_collected_timestamp_seconds{cluster="docfast",vault="cluster"}', values: "0x200"}
      - {series: 'drkit_job_next_due_timestamp_seconds{cluster="docfast",part="everything-drkit",job_name="backup",kind="backup"}', values: "18000x200"}
      - {series: 'drkit_verification_timestamp_seconds{cluster="docfast",part="databases-postgres",level="restored"}', values: "0x200"}
    alert_rule_test:
      - {eval_time: 7h, alertname: DrkitJobMissed, exp_alerts: []}
      - {eval_time: 7h, alertname: DrkitMetricsStale, exp_alerts: []}
      - {eval_time: 7h, alertname: DrkitPodMissed, exp_alerts: []}

  - name: a pod that never starts, since the node with its volume is gone
    interval: 5m
    input_series:
      - {series: 'drkit_job_next_due_timestamp_seconds{cluster="docfast",part="everything-drkit",job_name="prune",kind="prune"}', values: "18000x400"}
    alert_rule_test:
      - {eval_time: 28h, alertname: DrkitPodMissed, exp_alerts: []}
      - eval_time: 31h
        alertname: DrkitPodMissed
        exp_alerts:
          - exp_labels: {cluster: docfast, part: everything-drkit, job_name: prune, kind: prune, severity: critical}
            exp_annotations:
              summary: "docfast: no pod of the job prune has ended for a day after its time"
              description: "It waits for its volume or its node, hangs, or its CronJob is suspended or gone."
              runbook: runbooks/alerts/does-not-run.md

  - name: a backup that was made with a clock that was ahead
    interval: 5m
    input_series:
      - {series: 'drkit_source_last_success_timestamp_seconds{cluster="docfast",source="database/shop"}', values: "14400x60"}
    alert_rule_test:
      - eval_time: 1h
        alertname: DrkitDatedAhead
        exp_alerts:
          - exp_labels: {cluster: docfast, source: database/shop, severity: warning}
            exp_annotations:
              summary: "docfast: the newest backup of database/shop is dated 3h 0m 0s ahead"
              description: "A clock was wrong when it was made: until that time comes no backup counts as too old."
              runbook: runbooks/alerts/backup-is-late.md
      - {eval_time: 3h30m, alertname: DrkitDatedAhead, exp_alerts: []}

  - name: shrinkage alerts until it is accepted
    interval: 5m
    input_series:
      - {series: 'drkit_vault_shrunk_sources{cluster="docfast",vault="databases"}', values: "1x12 0x24"}
    alert_rule_test:
      - eval_time: 30m
        alertname: DrkitDataShrank
        exp_alerts:
          - exp_labels: {cluster: docfast, vault: databases, severity: warning}
            exp_annotations:
              summary: "docfast: data that is backed up to vault databases shrank by half or more"
              description: "drkit status names it. The last recovery point before the loss is kept until you accept the change."
              runbook: runbooks/alerts/data-shrank.md
      - {eval_time: 2h, alertname: DrkitDataShrank, exp_alerts: []}

  - name: metrics that nobody asks any more, and none at all
    interval: 5m
    input_series:
      - {series: 'drkit_collected_timestamp_seconds{cluster="docfast"}', values: "0x30 _x50"}
    alert_rule_test:
      - {eval_time: 2h, alertname: DrkitMetricsStale, exp_alerts: []}
      - eval_time: 2h30m
        alertname: DrkitMetricsStale
        exp_alerts:
          - exp_labels: {cluster: docfast, severity: warning}
            exp_annotations:
              summary: "docfast: drkit's metrics are 2h 30m 0s old"
              description: "Nobody asks any more, so no other alert can be believed."
              runbook: runbooks/alerts/does-not-run.md
      - {eval_time: 4h, alertname: DrkitMetricsAbsent, exp_alerts: []}
      - eval_time: 5h
        alertname: DrkitMetricsAbsent
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "there are no metrics of drkit at all"
              description: "Nobody asks, or Prometheus does not get them: no other alert can come."
              runbook: runbooks/alerts/does-not-run.md
