# The range of pods does not collide with services.

has_range() { # RANGE: on every node
  local node found
  for node in $(nodes); do
    found=$(weft "$node" status ipam -o json | jq -r .range)
    echo "= $found"
    [ "$found" = "$1" ] || return 1
  done
}
