# The input of `drkit cronjobs render --overlay reference`.
# Each file that is named here becomes a key of a Secret in the pods. The files' contents are never rendered.
cluster:
  name: docfast
  ssh: {user: root, key: ~/.ssh/id_ed25519, known_hosts: ~/.ssh/known_hosts}
  servers: [{name: k3s-mgr, address: 10.0.0.2}]
vaults:
  cluster:
    url: ssh://u1-sub1@u1-sub1.example.invalid:23/./k3s-cluster
    passphrase: {file: cluster.passphrase}
    ssh: {key: cluster.ssh-key}
    remote_path: borg-1.4
    schedule: "0 3 * * *"
    keep: {daily: 7, weekly: 4}
  databases:
    url: ssh://u1-sub1@u1-sub1.example.invalid:23/./k3s-db
    passphrase: {file: databases.passphrase}
    ssh: {key: databases.ssh-key}
    remote_path: borg-1.4
    schedule: "0 */6 * * *"
    keep: {daily: 7, weekly: 4}
signing_key: {file: signing.key}
databases:
  - {cnpg: postgres/main-db}
cronjobs:
  image: registry.example.invalid/drkit:0.1.0
  namespace: drkit
  api: [10.0.0.0/16, 10.43.0.1/32]
  stateless: true # local-path volumes are lost with their node
