# Replace the live data, and revert it unless drkit confirms the result. Follows the preset.
# The revert runs here, so it needs neither drkit nor the connection.
#
# The function replace receives the dump, saves the live data, loads the dump, and prints "loaded". drkit then counts
# the records, and answers "commit". On any other end, the function conclude loads the saved data again.
#
#   $saved        the file with the data from before the load
#   $must_revert  set from the save until the commit
#   $unchanged    set by the preset while it has not touched the live data
#   $later        the file with the data as this run found it, if an earlier run could not revert
#   $outdated     the file that such a run saved, if it is too old to revert to
saved= later= outdated= lock= must_revert= unchanged=

# Run a function and set $result. As the condition of an `if`, the function would continue after an error.
# BusyBox runs no EXIT trap within another one, so it cleans up explicitly too.
attempt() {
    set +e
    (set -e; trap clean_up EXIT; "$@"; result=$?; clean_up; exit "$result") </dev/null 2>"$work/errors"
    result=$?
    set -e
    clean_up
}

print_errors() { printf '%s\n' "$(tail -n 3 "$work/errors")" >&2; }

# Wait for an earlier run, which may still be reverting. Not every image has flock, so a run keeps a pipe open instead.
acquire_lock() {
    if [ -p "$1" ]; then cat 9<>"$1" <"$1" 9>&-; fi

    rm -f "$1"
    mkfifo -m 600 "$1"
    exec 9<>"$1"
    lock=$1

    # A run that was killed has left its directory.
    if [ -f "$lock.work" ] && read -r suffix <"$lock.work"; then rm -rf "${work%/*}/drkit.${suffix##*[./]}"; fi
    echo "${work##*.}" >"$lock.work"
}

# drkit withholds the last bytes until the checksum matches, so a dump of the right size is intact.
receive() {
    head -c "$size" >"$dump" || fail "no room for $size bytes in $work: mount an emptyDir at /tmp"
    [ "$(wc -c <"$dump")" -eq "$size" ] || fail "the dump arrived incomplete"
}

# Move $work/copy to a lasting name with the suffix $1, and set $kept. Only the data volume outlives the container, but
# it must not fill up.
keep_copy() {
    chmod 600 "$work/copy"

    # In KiB: twice the size of the saved data and the dump together.
    needed=$((($(wc -c <"$work/copy") + size) / 512))
    free=$(df -Pk "$volume" 2>/dev/null | sed -n 's/.* \([0-9][0-9]*\)  *[0-9]*% .*/\1/p') || :
    kept=$in_scratch$1
    if [ -w "$volume" ] && [ "${free:-0}" -gt "$needed" ]; then kept=$on_volume$1; fi

    mv "$work/copy" "$kept.new"
    sync "$kept.new" || sync || :
    mv "$kept.new" "$kept"
}

# Continue without protection only if the user has accepted that.
unprotected() {
    print_errors
    [ "$policy" = optional ] || fail "$1; fix the cause, or overwrite the data anyway with --allow-data-loss"
    warn "$1"
}

is_from_last_hour() {
    now=$(date +%s) && modified=$(date -r "$1" +%s) && [ "$modified" -le "$now" ] && [ $((now - modified)) -lt 3600 ]
}

# If an earlier run could not revert, the file that it saved has the only complete data. Revert to it now, but first
# keep the present data, because clients may have written since then.
# An old file is only kept: the user may have repaired the database and used it for weeks.
finish_earlier_revert() {
    for earlier in "$on_volume" "$in_scratch"; do
        [ -f "$earlier" ] || continue
        if ! is_from_last_hour "$earlier"; then
            outdated=$earlier.old.${work##*.}
            mv "$earlier" "$outdated"
            continue
        fi

        attempt backup_live >"$work/copy"
        if [ "$result" = 0 ]; then
            keep_copy ".${work##*.}"
            later=$kept
        fi

        trap '' TERM PIPE URG
        attempt revert_to "$earlier" "$@" >/dev/null
        exit_on_signals

        if [ "$result" = 0 ]; then rm "$earlier"; continue; fi
        unprotected "cannot revert an earlier load, whose previous data is in $earlier"
        saved=$earlier
    done
}

save_live_data() {
    attempt save "$@" >"$work/copy"
    if [ "$result" = 0 ] && [ -s "$work/copy" ]; then
        keep_copy ''
        saved=$kept must_revert=yes
        if saved_nothing; then echo 'saved nothing' >&3; fi
    else
        rm "$work/copy"
        unprotected "cannot save the live data before the load"
    fi
}

revert_to() { dump=$1; shift; revert "$@"; }

# Runs on every exit, with signals ignored. Messages come last, because drkit may have stopped reading them.
conclude() {
    result=0 outcome=
    if [ "$must_revert" ]; then
        rm -f "$work/dump"
        eval "set -- $arguments"
        [ "$unchanged" ] || attempt revert_to "$saved" "$@" >/dev/null
        outcome="the previous data is in place"

        if [ "$result" = 0 ]; then rm "$saved"; else
            print_errors || :
            outcome="the revert failed too; the previous data is in $saved: copy it out of the pod"
        fi
    fi

    [ -z "$lock" ] || rm -f "$lock.work" "$lock"

    [ -z "$later" ] || outcome="the data as found after the earlier load is in $later${outcome:+; $outcome}"
    [ -z "$outdated" ] || outcome="the data from before an earlier, failed load is in $outdated${outcome:+; $outcome}"
    [ -z "$outcome" ] || printf '\ndrkit: %s\n' "$outcome" >&2 || :
}

# Arguments: the source's id, the dump's size, a SavePolicy, the data volume's path, and the shell-quoted arguments of
# backup and of restore.
replace() {
    size=$2 policy=$3 volume=$4 backup_arguments=$5 arguments=$6
    exec 3>&1 >&2

    scratch
    dump=$work/dump in_scratch=${work%/*}/drkit-saved-$1 on_volume=${volume:-$work}/drkit-saved-$1

    receive
    acquire_lock "${work%/*}/drkit.$1.lock"

    eval "set -- $arguments"
    if [ "$policy" != never ]; then
        finish_earlier_revert "$@"
        [ "$saved" ] || save_live_data "$@"
    fi

    restore "$@" </dev/null
    echo loaded >&3

    read -r verdict
    [ "$verdict" = commit ] || { exec 2>&3; exit 0; }

    # The load is confirmed, so no signal may start a revert any more.
    trap '' TERM PIPE URG
    must_revert= later= outdated=
    set +f
    rm -f "$in_scratch"* "$on_volume"*
    set -f

    commit </dev/null
}

backup_live() { eval "backup $backup_arguments"; }
