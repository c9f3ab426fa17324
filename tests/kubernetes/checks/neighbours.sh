# Common software that runs on top of the network: neighbours.yaml.

only_from() { # SERVER CLIENT: a policy by which only this pod may reach that one
  apply <<<"{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: $1},
    spec: {podSelector: {matchLabels: {name: $1}},
      ingress: [{from: [{podSelector: {matchLabels: {name: $2}}}]}]}}"
}

times_out() { pod "$1" bash -c "curl -sS -m 2 http://$2/hostname; [ \$? = 28 ]"; } # POD SERVICE

names() {
  soon says far pod near curl -fsS -m 3 http://far.default.svc.cluster.local/hostname &&
    says "$SERVICES.80" on node3 dig +tcp +short "@$SERVICES.10" far.default.svc.cluster.local &&
    says far.default.svc.cluster.local on node3 dig +short "@$SERVICES.10" -x "$SERVICES.80" &&
    echo "= $(pod near coredns -version | head -1)"
}

# At a node port of another node, and at its own host port. The server must see Traefik's pod.
through_traefik() {
  local at traefik
  traefik=$(address traefik)
  for at in 172.31.7.11:30090 172.31.7.13:80; do
    [ "$(on outside curl -fsS -m 3 -H 'Host: far.example' "http://$at/cgi-bin/client")" = \
      "$traefik" ] || return 1
  done
}

ingress() {
  ready pod/traefik && soon through_traefik && only_from far traefik && soon times_out near far &&
    soon through_traefik &&
    echo "= Traefik $(ls "$K/traefik/conda-meta" | sed -n 's/^traefik-\([^-]*\)-.*/\1/p')"
}

through_sidecars() {
  local headers
  headers=$(pod meshed-2 curl -fsS -m 3 -i http://meshed/hostname) &&
    grep -F "in:meshed-1:$(address meshed-2)" <<<"$headers" && grep -F out:meshed-2 <<<"$headers"
}

sidecars() {
  ready pod/meshed-{1,2} && soon through_sidecars && only_from meshed-1 meshed-2 &&
    soon times_out near meshed && soon through_sidecars &&
    echo "= $(kubectl exec meshed-1 -c proxy -- haproxy -v | head -1 | cut -d' ' -f1,3)"
}

neighbour_checks() {
  cluster load "$K/images/traefik.tar" && cluster load "$K/images/sidecar.tar" &&
    apply "$here/neighbours.yaml" >/dev/null || exit 1
  holds "CoreDNS answers pods and nodes, by UDP and TCP" names
  holds "Traefik leads clients from outside to a pod, also if a policy lets only Traefik in" ingress
  holds "connections pass two sidecars, which see the true addresses; policies hold for them" \
    sidecars
}
