# The repair removed a worker that was ready again, and loaded the older backup of its files.
owner: start-cluster nodes=2 provider=renamed-spares
app1: install node=two
app1: write
owner: take-backup

app1: write
owner: fail node=two how=cut-off
owner: repair interrupt=kill-and-come-back step=4
