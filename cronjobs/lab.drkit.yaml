# The input of `drkit cronjobs render --overlay lab`. The addresses are examples: tests render the tree for their own lab.
# Drills run inside the cluster.
cluster:
  name: lab
  ssh: {user: root, key: node-key, known_hosts: known_hosts}
vaults:
  cluster:
    url: ssh://u1-sub1@192.0.2.10:23/./k3s-cluster
    passphrase: {file: cluster.passphrase}
    ssh: {key: cluster.ssh-key}
    remote_path: borg-1.4
    schedule: "0 3 * * *"
  databases:
    url: ssh://u1-sub1@192.0.2.10:23/./k3s-db
    passphrase: {file: databases.passphrase}
    ssh: {key: databases.ssh-key}
    remote_path: borg-1.4
    schedule: "0 */6 * * *"
signing_key: {file: signing.key}
databases:
  - {cnpg: postgres/main-db, databases: [docfast, docfast_staging]}
  - {name: billing, dsn: {env: BILLING_DSN}}
  - {name: shop, dsn: {env: SHOP_DSN}}
schedule:
  time_zone: Europe/Berlin
  drills: {cron: "30 1 * * 6", suite: nightly}
notify:
  urls: [{env: NOTIFY_URL}]
  ping: {backup: {env: PING_URL}}
cronjobs:
  image: drkit:lab
  storage: 256Mi
