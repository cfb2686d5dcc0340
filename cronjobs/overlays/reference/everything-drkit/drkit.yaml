# Made by `drkit cronjobs render`: change drkit.yaml and render again.
cluster:
  kubeconfig: in-cluster
  name: docfast
  servers:
  - address: "10.0.0.2"
    name: k3s-mgr
  ssh:
    key: /etc/drkit/secrets/servers-ssh-key
    known_hosts: /etc/drkit/secrets/servers-known-hosts
    user: root
databases:
- cnpg: postgres/main-db
schedule:
  limit: 43200.0
  prune: null
  time_zone: UTC
  verify: null
  verify_deep: null
signing_key:
  file: /etc/drkit/secrets/signing.key
vaults:
  cluster:
    compression: "zstd,1"
    keep:
      daily: 7
      weekly: 4
    lock_wait: 3600.0
    passphrase:
      file: /etc/drkit/secrets/cluster-passphrase
    remote_path: borg-1.4
    schedule: "0 3 * * *"
    ssh:
      key: /etc/drkit/secrets/cluster-ssh-key
      known_hosts: /etc/drkit/secrets/cluster-known-hosts
    url: "ssh://u1-sub1@u1-sub1.example.invalid:23/./k3s-cluster"
  databases:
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
    url: "ssh://u1-sub1@u1-sub1.example.invalid:23/./k3s-db"
