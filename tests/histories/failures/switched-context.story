# drkit backed up staging as production, and the undo wrote it into production.
owner: set-up
app1: deploy
app1: write
owner: switch-context
owner: backup
owner: switch-context
app1: undo what=settings
