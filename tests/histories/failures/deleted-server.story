owner: set-up

app1: deploy database=mariadb  # the undo created the server without its claim, and waited for it
app2: deploy  # the undo refused a claim whose directory was gone

app1: write
app2: write
owner: backup

app1: delete what=claims
app1: undo what=database

app2: remove-directory
app2: undo
