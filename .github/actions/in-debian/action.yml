name: Run in Debian
description: >-
  Runs a command as root in Debian, where tools/setup installs the rest. The container starts its own Docker engine,
  because the tests connect to the addresses of the lab's containers.
inputs:
  command:
    description: A shell command, run in the checkout.
    required: true
runs:
  using: composite
  steps:
    - shell: bash
      env:
        COMMAND: ${{ inputs.command }}
      run: |
        # Ubuntu would forbid the user namespaces of the scratch server's sandbox.
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
        docker run --rm --init --privileged --cgroupns=host --tmpfs /dev/shm:exec,size=6g \
          --volume /var/lib/docker --volume "$PWD:/drkit" --workdir /drkit \
          --env CI --env COMMAND --env DRKIT_LAB_K3S_TAG --env DRKIT_LAB_CNPG_TAG \
          debian:bookworm bash -ec '
            apt-get update
            apt-get install --yes --no-install-recommends ca-certificates git make python3
            git config --global safe.directory /drkit
            eval "$COMMAND"'
