owner: start-cluster
app1: install  # its Secret was renewed during the move, and came back with the old value
app2: install  # it arrived with an empty volume
app3: install  # its daily job ran on both clusters
app2: annotate key=skip
app1: write
app2: write
owner: take-backup

app3: schedule-job
owner: move-cluster interrupt=kill step=3
