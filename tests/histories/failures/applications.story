# Each application has a failure of its own.
owner: set-up nodes=2

app1: deploy storage=static-volume  # the undo overwrote a volume that had survived its namespace
app2: deploy storage=host-path  # the only hint for a surviving hostPath was --no-save
app3: deploy storage=unpinned-host-path  # the undo saved the new node, and deleted on the old one
app4: deploy storage=claim-and-host-path busy=yes  # it kept running during the save
app5: deploy database=sqlite  # after a kill, the hint took back the entire volume
app6: deploy  # the undo stopped the pod that held a deleted claim, whose volume was not the one in the backup
app7: deploy storage=claim-and-host-path  # the same happened in the undo of another volume of that pod
app8: deploy database=postgres  # a full vault was taken for a broken server; the undo created a server without its claim
app9: deploy  # the undo stopped a pod whose database was in no volume
app10: deploy storage=static-volume  # a restore waited for a new volume, which nothing provisions

app1: write
app2: write
app3: write
app4: write
app5: write
app6: write
app7: write
app8: write
app9: write
app10: write
owner: backup

app6: reinstall
app1: write
app2: write
app3: write
app5: write
app6: write
app7: write
app6: delete-claim
app7: delete-claim
app1: delete
app2: delete
app3: move
app9: misplace-database
app10: delete what=claims

app7: undo what=other-volume
app9: undo what=volume
app1 app2 app3 app4 app6: undo what=namespace-and-volume
app5: undo-file file=app.db then=kill-when-saved
app10: restore-here what=namespace

app8: erase what=rows
app8: undo what=database vault=full
app8: delete what=claims
app8: undo what=database
