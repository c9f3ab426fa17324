#!/usr/bin/env bash
# ssh HOST COMMAND...: stands in for SSH between the machines of a fabric, so that the lines of the
# guides run as they are written. It uses pipes, so faults of the underlay do not affect it.
if [ $# -lt 2 ] || [ ! -p "/run/fabric/$1" ]; then
  hosts=$(find /run/fabric -maxdepth 1 -type p -printf '%f\n' | sort | paste -s -d' ')
  echo "usage: ssh HOST COMMAND, where HOST is one of: $hosts" >&2
  echo "For a shell on another host, type \`exit\` first." >&2
  exit 255
fi

call=$(mktemp -d -p /run/fabric)
trap 'rm -r "$call"' EXIT
echo "${*:2}" >"$call/command"
if [ -t 0 ]; then :; else cat; fi >"$call/stdin"
mkfifo "$call/stdout" "$call/stderr"
echo "$call" >"/run/fabric/$1"
cat "$call/stderr" >&2 &
cat "$call/stdout"
wait
exit "$(<"$call/status")"
