# What the chart renders from its values. These checks need no cluster.

render() { # VALUES [CHART]
  "$K/conda/bin/helm" template weft "${2:-$chart}" --kube-version=1.34.0 -f - <<<"$1"
}

renders() { render "$1" | grep -F -- "$2" >/dev/null; } # VALUES TEXT

default_values() ( # in JSON
  work=$(mktemp -d) && trap 'rm -rf "$work"' EXIT
  mkdir "$work/templates" && cp "$chart"/{Chart,values}.yaml "$work" &&
    echo '{{ toJson .Values }}' >"$work/templates/values.yaml" && render '{}' "$work" | grep '^{'
)

null_is_the_default() {
  local expected values rendered changes count=0
  expected=$(render '{}') && grep -q 'value: /etc/weft/secret' <<<"$expected" || return 1
  while read -r values; do
    rendered=$(render "$values") || return 1
    changes=$(diff <(echo "$expected") <(echo "$rendered") | grep '^[<>]')
    case $values in
      *limits*) changes=$(grep -vE '^< +(limits:|memory: (192|64)Mi)$' <<<"$changes") ;;
      *kubernetes.io/os*) changes=$(grep -vE 'nodeSelector|kubernetes.io/os' <<<"$changes") ;;
    esac
    [ -z "$changes" ] || { echo "$values: $changes"; return 1; }
    count=$((count + 1))
  done < <(default_values | jq -c 'paths | select(all(type == "string")) |
    . as $path | null | setpath($path; null)')
  echo "= $count values"
  [ $count -gt 40 ]
}

only_none_is_unencrypted() {
  local empty
  for empty in '""' '" "' '[]'; do
    diff <(render '{}') <(render "settings: {WEFT_SECRET_FILE: $empty}") || return 1
  done
  renders 'settings: {WEFT_SECRET_FILE: none}' 'value: none' &&
    renders 'settings: {WEFT_SECRET_FILE: none}' 'optional: true' && ! renders '{}' 'optional: true'
}

numbers_and_lists_are_kept() {
  renders 'image: {tag: 20270105}' weft:20270105 &&
    renders 'settings: {WEFT_VNI: 16000000}' 'value: "16000000"' &&
    renders 'settings: {WEFT_NO_DNS: false}' 'value: "false"' &&
    renders 'settings: {WEFT_PEERS: [one, 192.0.2.1]}' 'value: one,192.0.2.1' &&
    renders 'podAnnotations: {port: 6782}' 'port: "6782"' &&
    renders 'resources: {weft: {requests: {cpu: 0.5}}}' 'cpu: "0.5"' &&
    says WEFT_PEERS render 'settings: {WEFT_PEERS: {one: two}}'
}

copies_render_alike() ( # one with CRLF, and a release's, whose image is pinned
  work=$(mktemp -d) && trap 'rm -rf "$work"' EXIT
  digest=sha256:$(printf %064d 0)
  cp -r "$chart" "$work/crlf" && find "$work/crlf" -type f -exec sed -i 's/$/\r/' {} + &&
    diff <(render '{}') <(render '{}' "$work/crlf" | tr -d '\r') &&
    "$root/packages/chart.sh" "$work/chart.tgz" example.org:5000/weft 1 "$digest" &&
    says "image: example.org:5000/weft:1@$digest" render 'image: null' "$work/chart.tgz" &&
    says "image: mirror/weft:1@$digest" render 'image: {repository: mirror/weft}' \
      "$work/chart.tgz" &&
    ! says "$digest" render 'image: {tag: 2}' "$work/chart.tgz" &&
    # `--reuse-values` would carry a default of one chart over to the next.
    ! tar -xzOf "$work/chart.tgz" weft/values.yaml | grep -E '^  (repository|tag|digest): [^n]'
)

value_checks() {
  holds "each value of the chart has its default if it is null" null_is_the_default
  holds "only the secret file \`none\` turns encryption off" only_none_is_unencrypted
  holds "numbers and lists reach the pod as they were written" numbers_and_lists_are_kept
  holds "a chart with CRLF renders alike, and a release's keeps its image" copies_render_alike
}
