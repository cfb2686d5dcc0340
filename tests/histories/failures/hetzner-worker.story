owner: start-cluster nodes=2 provider=hetzner
app1: install node=two
app1: write
owner: take-backup

app1: write
owner: fail node=two  # it was only off, but was replaced, and SSH stayed open to the internet
owner: repair

app1: write
owner: repair force=two  # its newest files were dropped, although drkit had logged in to it
