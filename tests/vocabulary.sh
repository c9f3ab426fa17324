#!/bin/sh
# Fails if a tracked file uses a word that a standard term has replaced; see docs/glossary.md.
# A word matches in any case, alone or as a part of a snake_case or CamelCase identifier.
set -eu
cd "$(dirname "$0")/.."

self=':!tests/vocabulary.sh' generated=':!tests/transcripts'
status=0
while IFS=: read -r word replacement; do
  # The word starts after a non-letter or at a capital, and ends before anything but a lower-case letter.
  pattern="(?:(?<![A-Za-z])|(?<=[a-z])(?=[A-Z]))(?i:$word)(?![a-z])"
  # git grep exits with 1 if nothing matches, and with more on an error.
  found=$(git grep -I --line-number --only-matching --perl-regexp "$pattern" -- . "$self" "$generated") || [ $? = 1 ]
  [ -n "$found" ] || continue
  printf '%s\n' "$found" | sed "s/\$/: use $replacement/" >&2
  status=1
done <<'WORDS'
wish(es)?:desired state
kernel[ _]?task:reconciler
control[ _]?half:control plane
data[ _]?half:data plane
surroundings:host prerequisites
patience:timeout
folders?:directory
processors?:CPU
in[ _]clear:unencrypted
mend(s|ed)?:repair or restore
judge[sd]?:evaluate or verify
somebody|anybody|everybody|whoever:the name of the component
WORDS
exit $status
