# Alerts on drkit's metrics (`drkit metrics`), for Prometheus's rule_files. Each names the page of runbooks/ that is about it.
# The metrics themselves are asked every few minutes at most: `for` bridges two of them. Where `drkit schedule` publishes them
# (`metrics:` in drkit.yaml) they come after each job: between two of those only times go on. Pods that push have the label
# `part`, and `vault` at what they know of one. While a vault is in use nothing is known of its sources: their last values of
# three hours bridge that.
groups:
  - name: drkit
    rules:
      - record: drkit:source_age:seconds
        expr: time() - (drkit_source_last_success_timestamp_seconds > 0)

      - record: drkit:job_longest:seconds
        # Of two weeks, for some jobs come once in one; no longer than a run may take, if the machine died with it.
        expr: >-
          clamp_max(max by (cluster) (max_over_time(
          (drkit_job_last_end_timestamp_seconds - drkit_job_last_start_timestamp_seconds)[15d:1h])), 12 * 3600)

      - alert: DrkitWouldBeLost
        expr: drkit_standing{verdict="would be lost"} == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: nothing could bring back a part of it"
          description: "`drkit status` says which, and why."
          runbook: runbooks/alerts/backup-is-late.md

      - alert: DrkitSourceNeverBackedUp
        expr: drkit_source_copies == 0
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.source }} has no whole backup"
          description: "It is configured or was found, and no recovery point has it whole."
          runbook: runbooks/alerts/backup-is-late.md

      - alert: DrkitSourceTooOld
        expr: >-
          (time() - last_over_time(drkit_source_last_success_timestamp_seconds[3h])
          > last_over_time(drkit_source_age_limit_seconds[3h]))
          and last_over_time(drkit_source_copies[3h]) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: the newest backup of {{ $labels.source }} is {{ $value | humanizeDuration }} old"
          description: "That is older than its vault's schedule allows: runs fail, or do not come."
          runbook: runbooks/alerts/backup-is-late.md

      - alert: DrkitSourceFailed
        expr: drkit_source_result{result=~"partial|failed"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the last backup of {{ $labels.source }} is {{ $labels.result }}"
          description: "An older one is there; this becomes DrkitSourceTooOld when the next runs fail as well."
          runbook: runbooks/alerts/backup-is-late.md

      - alert: DrkitDataShrank
        expr: drkit_vault_shrunk_sources > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: data that is backed up to vault {{ $labels.vault }} shrank by half or more"
          description: "drkit status names it. The last recovery point before the loss is kept until you accept the change."
          runbook: runbooks/alerts/data-shrank.md

      - alert: DrkitVaultDown
        expr: drkit_vault_up == 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: the vault {{ $labels.vault }} does not answer"
          description: "Nothing can be backed up there, and nothing restored from there."
          runbook: runbooks/alerts/vault-down.md

      - alert: DrkitNotProven
        expr: >-
          time() - max by (cluster) (drkit_verification_timestamp_seconds{level="restored"})
          > max by (cluster) (drkit_proof_age_limit_seconds)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the last proof of a backup by a restore is {{ $value | humanizeDuration }} old"
          description: "`drkit verify --deep` does not run, does not end well, or was never run."
          runbook: runbooks/alerts/not-proven.md

      - alert: DrkitSourceNotProven
        expr: >-
          last_over_time(drkit_source_proven_timestamp_seconds[3h]) == 0
          and last_over_time(drkit_source_copies[3h]) > 0
        for: 8d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: no backup of {{ $labels.source }} was ever proven by a restore"
          description: "It has been backed up for eight days, and no deep verification took it."
          runbook: runbooks/alerts/not-proven.md

      - alert: DrkitRestoreFailed
        expr: drkit_restore_success == 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the last restore to {{ $labels.target }} did not come to its end"
          description: "Six hours after it was begun it is not finished."
          runbook: runbooks/alerts/not-proven.md

      - alert: DrkitDrillLostData
        expr: drkit_drill_outcome{outcome="lost"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: the drill {{ $labels.scenario }} lost acknowledged writes"
          description: "The next failure of this kind may lose them too."
          runbook: runbooks/alerts/drill-not-kept.md

      - alert: DrkitDrillExceeded
        expr: drkit_drill_outcome{outcome="exceeded"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the drill {{ $labels.scenario }} exceeded its window"
          description: "A failure of this kind takes longer than was promised."
          runbook: runbooks/alerts/drill-not-kept.md

      - alert: DrkitJobFailing
        expr: drkit_job_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the job {{ $labels.job_name }} fails"
          description: "`drkit schedule show` says how its last run ended."
          runbook: runbooks/alerts/does-not-run.md

      - alert: DrkitJobMissed
        # When it was asked, not now: a scheduler that publishes after each job alone is silent while a long one runs.
        expr: >-
          max by (cluster) (drkit_collected_timestamp_seconds{vault=""})
          - on (cluster) group_right () drkit_job_next_due_timestamp_seconds{part=""} > 1800
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: the job {{ $labels.job_name }} did not run when it was due"
          description: "The scheduler does not run, or its machine was off."
          runbook: runbooks/alerts/does-not-run.md

      - alert: DrkitPodMissed
        # It pushes when it ends, and tries for hours. Of a pod that never starts nothing else is heard.
        expr: time() - drkit_job_next_due_timestamp_seconds{part!=""} > 86400
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: no pod of the job {{ $labels.job_name }} has ended for a day after its time"
          description: "It waits for its volume or its node, hangs, or its CronJob is suspended or gone."
          runbook: runbooks/alerts/does-not-run.md

      - alert: DrkitDatedAhead
        expr: drkit_source_last_success_timestamp_seconds - time() > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the newest backup of {{ $labels.source }} is dated {{ $value | humanizeDuration }} ahead"
          description: "A clock was wrong when it was made: until that time comes no backup counts as too old."
          runbook: runbooks/alerts/backup-is-late.md

      - alert: DrkitEscrowMissing
        expr: drkit_escrow_timestamp_seconds == 0 or drkit_escrow_outdated == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the escrow bundle is missing, or older than the keys"
          description: "Whoever loses this machine cannot open the vaults."
          runbook: runbooks/alerts/kept-nowhere-else.md

      - alert: DrkitUncoveredVolumes
        expr: drkit_uncovered_volumes > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} volumes have data that no source has"
          description: "It would be lost with its node."
          runbook: runbooks/alerts/kept-nowhere-else.md

      - alert: DrkitMetricsStale
        # Who publishes after each job alone has nothing to say until the next one is due, and has ended.
        expr: >-
          time() - max by (cluster) (drkit_collected_timestamp_seconds) > 2 * 3600
          unless on (cluster) (
          min by (cluster) (drkit_job_next_due_timestamp_seconds) + on (cluster) drkit:job_longest:seconds
          or min by (cluster) (drkit_job_next_due_timestamp_seconds)
          ) > time() - 2 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: drkit's metrics are {{ $value | humanizeDuration }} old"
          description: "Nobody asks any more, so no other alert can be believed."
          runbook: runbooks/alerts/does-not-run.md

      - alert: DrkitMetricsAbsent
        expr: absent(drkit_collected_timestamp_seconds)
        for: 2h
        labels: {severity: critical}
        annotations:
          summary: "there are no metrics of drkit at all"
          description: "Nobody asks, or Prometheus does not get them: no other alert can come."
          runbook: runbooks/alerts/does-not-run.md
