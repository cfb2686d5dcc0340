# Run a program in a container, and stop it when stdin ends. Arguments: IS_SUBREAPER MARKER PROGRAM...
#
# PID 1 inherits the children of a process that exits. PostgreSQL takes such a child for a crashed backend, and other
# servers never reap it. So each shell here waits for its children, and programs are stopped from the leaves up.
# Signals go to single descendants, never to a process group.
#
# IS_SUBREAPER is not empty if this shell inherits orphaned descendants in place of PID 1.
# MARKER is printed after the output if the program succeeds.
#
# Two functions run side by side, and each ends the other: forward_input stops the program when stdin ends, and
# run_program kills forward_input's cat when the program exits. The file descriptors are:
#   3     the original stdin
#   4     the original stderr, which pod_exec.py has moved there
#   5, 6  the reading and the writing end of a pipe from run_program back to forward_input
#
# pod_exec.py removes the lines that hold only a comment before it sends this script.
is_subreaper=$1 marker=$2
shift 2

[ /proc/self -ef "/proc/$$" ] || { echo "the container has no /proc of its own" >&4; exit 1; }
exec 3<&0 </dev/null

# Not every sleep accepts fractions of a second.
pause() { sleep "$1" || sleep 1; }

# Print the ids of this process and of its parent.
identify() {
    # The line is "ID (NAME) STATE PARENT ...", and NAME may contain spaces. See proc(5).
    read -r stat </proc/self/stat
    set -- "${stat%% *}" ${stat##*) }
    echo "$1 $3"
}

# Succeed if $1 is a running child of $2. Set $state, $blocks_term and $ignores_term.
# Checking the parent rules out an unrelated process that has reused the id.
is_running() {
    read -r stat <"/proc/$1/stat" || return
    set -- "$2" ${stat##*) }

    # $1 is now the expected parent, and $3 the real one.
    # $31 and $32 are the masks of the blocked and of the ignored signals. Bit 14 is TERM.
    state=$2
    blocks_term=$((${31:-0} >> 14 & 1))
    ignores_term=$((${32:-0} >> 14 & 1))
    [ "$3" = "$1" ] && [ "$state" != Z ]
}

# Succeed if $1 has children. Set $children, youngest first, which is the order in which they are stopped.
# In "a | b", b must stop first. Otherwise it would read EOF, and take its interrupted input for complete.
has_children() {
    children=
    for file in "/proc/$1/task/"*/children; do
        ids=
        read -r ids <"$file"
        for id in $ids; do children="$id $children"; done
    done
    [ "$children" ]
}

is_suspended() { ! is_running "$@" || [ "$state" = T ] || [ "$state" = t ]; }
accepts_term() { ! is_running "$@" || [ "$blocks_term" = 0 ]; }
has_exited() { ! is_running "$@"; }

# Wait up to five seconds for a condition.
await() {
    for seconds in 0 0.001 0.01 0.04 0.15 0.3 0.5 1 1 1 1; do
        "$@" && return
        pause "$seconds"
    done
    return 1
}

# Stop the descendants of the suspended process $1, a child of $2, and then send it TERM.
# Without a subreaper, $1 must first reap its children, or finish a fork. This then fails, so that stop tries again.
terminate() {
    # A script ignores TERM while it cleans up, so leave it and its children alone.
    is_running "$@" && [ "$ignores_term" = 0 ] || return 0

    if has_children "$1"; then
        for child in $children; do stop "$child" "$1"; done
        # Programs ignore URG by default. A script that waits for its children can trap it, to start no further one.
        [ "$is_subreaper" ] || { kill -s URG "$1"; return 1; }
    elif [ "$blocks_term" = 1 ] && [ -z "$is_subreaper" ]; then
        # A shell blocks TERM while it forks, so TERM would end it just after it has started a child.
        # A program that keeps TERM blocked handles the signal itself.
        kill -s CONT "$1"
        await accepts_term "$@" && return 1
    fi

    kill -s TERM "$1"
}

# Stop $1, a child of $2. It is suspended meanwhile, so that it cannot fork, and runs only briefly to reap.
stop() {
    local attempts=0
    is_running "$@" || return 0

    if [ "$ignores_term" = 0 ] && kill -s STOP "$1"; then
        while await is_suspended "$@" && ! terminate "$@" && [ $((attempts += 1)) -lt 1000 ]; do
            kill -s CONT "$1"
            kill -s STOP "$1"
        done
        is_running "$@" && kill -s CONT "$1"
    fi

    await has_exited "$@"
}

# Print the ids of cat and of its parent, pass stdin on until it ends, and then stop the program.
forward_input() {
    (identify; exec cat <&3)
    read -r program parent <&5
    until stop "$program" "$parent"; do exec >/dev/null; done
}

# Run the program on the output of forward_input, and return its status.
run_program() {
    read -r forwarder parent
    (identify >&6; exec "$@" 2>&4 3<&- 4>&- 5<&- 6>&-)
    status=$?

    # If cat still runs, the program has ended by itself.
    is_running "$forwarder" "$parent" && kill -s KILL "$forwarder" && return "$status"

    # The input has ended. A script may report success although its children were stopped.
    # 143 is the status of a process that TERM has ended.
    return $((status ? status : 143))
}

# The outer pipe, opened at both ends, carries the program's id back to forward_input.
: | {
    exec 5<&0 6>/proc/self/fd/0 </dev/null
    { exec 6>&-; forward_input; } | run_program "$@"
}
status=$?

# A subreaper has inherited what the program left behind. The shell reaps it while it waits for sleep.
while has_children $$; do
    for child in $children; do stop "$child" $$; done
    pause 0.01
done

[ "$status" -ne 0 ] || printf %s "$marker"
exit "$status"
