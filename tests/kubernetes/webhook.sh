#!/bin/bash
# An admission webhook that allows everything. It answers one HTTP request on stdin.
set -euo pipefail
while IFS=$': \r' read -r name value _ && [ -n "$name" ]; do
  [ "${name,,}" != content-length ] || length=$value
done
answer=$(head -c "$length" |
  jq -c '{apiVersion, kind,
    response: {uid: .request.uid, allowed: true, warnings: ["admitted over the overlay"]}}')
printf 'HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/json\r\n'
printf 'Content-Length: %s\r\n\r\n%s' ${#answer} "$answer"
