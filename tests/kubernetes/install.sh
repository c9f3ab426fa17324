#!/bin/bash
# install.sh [MODE...]: installs what cluster.sh needs and is not there yet. Kubernetes, etcd,
# CoreDNS and Helm come from conda-forge, all else from Debian. Images for pods are built from these
# binaries. The mode `neighbours` adds images with Traefik and HAProxy, `ipvs` the virtual machine,
# and `upstream` two suites that are built from Go modules. The conda-forge packages and the images
# go into one directory outside the repository, WEFT_KUBERNETES.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
K=${WEFT_KUBERNETES:-$HOME/.cache/weft-kubernetes}
PATH=$PATH:/usr/sbin:/sbin
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

conda() { # DIR PACKAGE...
  [ "$(cat "$1/installed" 2>/dev/null)" != "${*:2}" ] || return 0
  if ! command -v micromamba >/dev/null; then
    echo "install.sh: Kubernetes comes from conda-forge:" \
      "install micromamba (https://mamba.readthedocs.io)" >&2
    exit 1
  fi
  echo "install.sh: installing from conda-forge: ${*:2}"
  rm -rf "$1"
  micromamba create --quiet --yes --prefix "$1" --override-channels --channel conda-forge "${@:2}"
  echo "${*:2}" >"$1/installed"
}

copy() { # ROOT BINARY...: copies binaries of this machine into an image, with their libraries
  local program
  for program in "${@:2}"; do
    program=$(command -v "$program")
    install -D -t "$1/usr/bin" "$program"
    "$here/../../examples/daemonset/libraries.sh" "$program" "$1"
  done
}

image() { # NAME [ENTRYPOINT]: makes local/NAME:1 from the directory NAME
  "$here/../../examples/daemonset/archive.sh" "$work/$1" "local/$1:1" "$work/image.tar" "${@:2}"
  mv "$work/image.tar" "$K/images/$1.tar"
}

pause() { # the first process of every pod
  mkdir "$work/pause"
  gcc -Os -static -x c -o "$work/pause/pause" - \
    <<<'int pause(void); int main(void) { for (;;) pause(); }'
  image pause /pause
}

# Its web server has the pod's name at /hostname, and the client's address at /cgi-bin/client.
tools() {
  local root=$work/tools name
  mkdir -p "$root"/{bin,etc,tmp,www/cgi-bin}
  copy "$root" busybox bash curl nc.openbsd ping pkill "$K/conda/bin/coredns"
  ln -s nc.openbsd "$root/usr/bin/nc"
  for name in $(busybox --list); do ln -s /usr/bin/busybox "$root/bin/$name"; done
  ln -s /etc/hostname "$root/www/hostname"
  cat >"$root/www/cgi-bin/client" <<'SH'
#!/bin/sh
printf 'Content-Type: text/plain\n\n%s\n' "$REMOTE_ADDR" | sed 's/::ffff://' | tr -d '[]'
SH
  printf '#!/bin/sh\nexec httpd -f -h /www -p "${1:-8080}"\n' >"$root/usr/bin/serve"
  chmod +x "$root/www/cgi-bin/client" "$root/usr/bin/serve"
  image tools /usr/bin/serve
}

neighbours() {
  conda "$K/traefik" traefik=3.7.1
  # Traefik needs the loader that comes with bash, but ldd does not say so.
  copy "$work/traefik" "$K/traefik/bin/traefik" bash
  image traefik /usr/bin/traefik
  [ ! -e "$K/images/sidecar.tar" ] || return 0
  mmdebstrap --quiet --variant=extract --include=dash,haproxy,iptables bookworm "$work/sidecar"
  rm -rf "$work"/sidecar/{dev,usr/share}
  image sidecar
}

# The suites, their CRD, and the stand-in for agnhost under the names of the images that they ask
# for.
upstream() (
  local root=$work/agnhost module agnhost
  if ! command -v go >/dev/null; then
    conda "$K/go" go-nocgo=1.27
    PATH=$K/go/bin:$PATH
  fi
  # Without optimisation, client-go compiles much faster.
  local flags=(-buildvcs=false '-gcflags=all=-N -l -dwarf=false' '-ldflags=-s -w')
  export CGO_ENABLED=0
  cd "$here/upstream"
  go test -c -vet=off "${flags[@]}" -o "$K/upstream/suites" .
  go build "${flags[@]}" -o "$root/agnhost" ./agnhost
  ln -s agnhost "$root/worker"
  copy "$root" bash
  ln -s usr/bin "$root/bin"
  module=$(go list -m -f '{{.Dir}}' sigs.k8s.io/network-policy-api)
  install -m 644 "$module"/config/crd/experimental/*_clusternetworkpolicies.yaml \
    "$K/upstream/crd.yaml"
  agnhost=$(awk '$1 == "image:" { print $2; exit }' "$module/conformance/base/manifests.yaml")
  "$here/../../examples/daemonset/archive.sh" "$root" \
    "$agnhost,mfenwick100/cyclonus-worker:latest" "$K/images/agnhost.tar" /agnhost pause
)

"$here/../scripts/setup.sh" kubernetes
mkdir -p "$K/images"
conda "$K/conda" kubernetes-{server,node,client}=1.34.3 etcd=3.4.16 coredns=1.8.4 \
  kubernetes-helm=4.2.0
pause
tools
[[ $* != *neighbours* ]] || neighbours
[[ $* != *ipvs* ]] || "$here/../scripts/setup.sh" kernels
[[ $* != *upstream* ]] || upstream
