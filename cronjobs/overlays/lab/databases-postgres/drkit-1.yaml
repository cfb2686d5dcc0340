# Made by `drkit cronjobs render`: change drkit.yaml and render again.
cluster:
  kubeconfig: in-cluster
  name: lab
databases:
- cnpg: postgres/main-db
  databases:
  - docfast_staging
  vaults:
  - databases-postgres-1
schedule:
  limit: 43200.0
  prune: null
  time_zone: Europe/Berlin
  verify: null
  verify_deep: null
sealing: later
signing_key:
  file: /etc/drkit/secrets/databases-signing.key
vaults:
  databases:
    compression: "zstd,1"
    keep:
      daily: 7
      weekly: 4
    lock_wait: 3600.0
    passphrase:
      file: /etc/drkit/secrets/databases-passphrase
    remote_path: borg-1.4
    schedule: "0 */6 * * *"
    ssh:
      key: /etc/drkit/secrets/databases-ssh-key
      known_hosts: /etc/drkit/secrets/databases-known-hosts
    url: "ssh://u1-sub1@192.0.2.10:23/./k3s-db"
  databases-postgres-1:
    compression: "zstd,1"
    keep:
      daily: 7
      weekly: 4
    lock_wait: 3600.0
    passphrase:
      file: /etc/drkit/secrets/databases-passphrase
    remote_path: borg-1.4
    ssh:
      key: /etc/drkit/secrets/databases-ssh-key
      known_hosts: /etc/drkit/secrets/databases-known-hosts
    url: "ssh://u1-sub1@192.0.2.10:23/./k3s-db-postgres-1"
