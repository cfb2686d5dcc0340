# The undo has once failed for each of these, because its plan needed the thing that was broken.
owner: set-up nodes=2

app1: deploy database=postgres  # the server does not start
app2: deploy database=postgres  # the server has no replicas
app3: deploy node=two  # the claim is on a node that is gone; the pod is pinned there, so only the files come back

app1: write
app2: write
app3: write
owner: backup

app1: write
app2: write
app1: break-server
app2: scale workload=db
owner: lose-worker

app1: undo
app2: undo
app3: scale
app3: undo what=volume
