owner: set-up

app1: deploy database=sqlite  # its damaged database was called verified, because no process had it open

app1: write
owner: backup
owner: verify

app1: damage-sqlite
owner: backup
owner: verify

app1: undo
