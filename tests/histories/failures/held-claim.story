# The refusal to end a pod with a database suggested to stop that pod, which deleted the claim that it held.
owner: set-up

app1: deploy
app1: write
owner: backup

app1: write
app1: delete-claim
app1: misplace-database
app1: undo
