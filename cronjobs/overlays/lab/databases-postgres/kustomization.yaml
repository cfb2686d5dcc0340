# Made by `drkit cronjobs render`: change drkit.yaml and render again.
# The Secret drkit-databases is not rendered. From files with the names of its keys:
#   kubectl create secret generic drkit-databases -n drkit --from-file=DIRECTORY
#   databases-known-hosts: their host keys, as ssh-keyscan writes them; compare them first
#   databases-passphrase: vaults.databases.passphrase
#   databases-signing.key: signs databases only: drkit keys delegate --to FILE
#   databases-ssh-key: the private key that opens the box
#   notify-ping-backup: notify.ping.backup: a dead man's switch of this job alone, else another one's success would feed it
#   notify-url-0: notify.urls.0: a service
apiVersion: kustomize.config.k8s.io/v1beta1
configMapGenerator:
- files:
  - drkit-0.yaml
  - drkit-1.yaml
  - drkit-2.yaml
  name: drkit-databases
images:
- name: drkit
  newName: drkit
  newTag: lab
kind: Kustomization
namespace: drkit
patches:
- path: patches.yaml
resources:
- "../../../base/databases"
- shares.yaml
