owner: set-up

app1: deploy database=postgres  # the undo created the server without its claim, and waited for it
app2: deploy database=mariadb
app3: deploy  # the undo refused a claim whose directory was gone

app1: write
app2: write
app3: write
owner: backup

app1: delete what=claims
app2: delete what=claims
app1: undo what=database
app2: undo what=database

app3: remove-directory
app3: undo
