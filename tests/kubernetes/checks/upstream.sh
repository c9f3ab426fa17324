# The policy suites of other projects; see upstream/.

upstream_checks() {
  holds "the API server takes upstream's definition of ClusterNetworkPolicy" \
    kubectl create -f "$K/upstream/crd.yaml" && three_nodes &&
    holds "the conformance suite of network-policy-api and cyclonus pass" upstream_suites
}

upstream_suites() { # only the cases that match CASES, if it is set
  local log=$K/now/log/upstream status=0 conformance cyclonus
  cluster load "$K/images/agnhost.tar" || return 1
  KUBECONFIG=$K/now/etc/admin.conf nsenter --net=/run/netns/k8s-node1 \
    "$K/upstream/suites" -test.v -test.parallel=2 -test.timeout=90m -test.run="${CASES:-}" \
    >"$log" 2>&1 || status=1
  tail -20 "$log"
  grep '^failed: ' "$log" && status=1
  # The conformance suite logs each probe with a wrong result, and repeats it.
  grep 'but instead it successfully connected' "$log" && status=1
  conformance=$(grep -c '^passed: TestConformance/' "$log")
  cyclonus=$(grep -c '^passed: TestCyclonus/' "$log")
  echo "= $conformance and $cyclonus cases," \
    "with $(grep -cE 'FAILED (Command was|to execute)' "$log") probes" \
    "and $(grep -c '^retried: ' "$log") tables repeated"
  [ $status = 0 ] || return 1
  if [ -n "${CASES:-}" ]; then
    [ $((conformance + cyclonus)) -gt 0 ]
  else
    [ "$conformance $cyclonus" = "30 230" ]
  fi
}
