owner: start-cluster datastore=sqlite
app1: install  # its older image started on the migrated files
app1: write
owner: take-backup

app1: upgrade
app2: install  # it got an empty volume
app1: migrate
app2: write

owner: fail how=damaged
owner: repair
