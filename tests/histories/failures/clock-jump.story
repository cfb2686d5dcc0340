owner: set-up

app1: deploy database=sqlite  # the prune removed the backup that the printed revert names

app1: write
owner: backup
app1: write
app1: undo
app1: write
owner: backup

owner: jump-clock

app1: write
owner: backup
app1: erase
app1: undo
owner: status
