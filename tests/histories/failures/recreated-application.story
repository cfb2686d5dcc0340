# The status was SAFE, although no backup had seen the files of an application that had come back.
owner: set-up

app1: deploy storage=host-path
app1: write
app1: delete
owner: backup

app1: recreate
owner: status
