# shellcheck shell=bash
# The functions with which the scripts inside a virtual machine check it, and print the results.
checks=0 failed=0

holds() { # WHAT COMMAND...
  local what=$1 && shift
  checks=$((checks + 1))
  if "$@" >/tmp/output 2>&1; then
    echo "ok      $what"
  else
    failed=$((failed + 1))
    echo "FAILED  $what"
    sed 's/^/        /' /tmp/output
  fi
}

within() { # SECONDS COMMAND...: repeats a command until it succeeds
  local end=$((SECONDS + $1)) && shift
  until "$@"; do
    [ "$SECONDS" -lt "$end" ] || return 1
    sleep 0.2
  done
}

not() { ! "$@"; }

summary() {
  if [ "$failed" = 0 ]; then
    echo "everything holds: $checks checks"
  else
    echo "$failed of $checks do not hold"
  fi
}

files() { # [PATH...]: all files, without these and those that Debian itself writes every day
  local own=(/tmp /var/{backups,cache,log,tmp} /var/lib/{apt,dpkg,logrotate,systemd} "$@")
  local path excluded=(-false)
  for path in "${own[@]}"; do excluded+=(-o -path "$path"); done
  find / -xdev \( "${excluded[@]}" \) -prune -o -print | sort
}
