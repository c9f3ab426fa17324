#!/bin/bash
# emulated.sh MODE...: e2e.sh on the kernel of Debian 12, which has IPVS and cgroup v2, in a virtual machine without KVM.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
K=${WEFT_KUBERNETES:-$HOME/.cache/weft-kubernetes}
target=${CARGO_TARGET_DIR:-$here/../../target}
# Nodes need a file system that is no overlay, so the cluster is kept in memory.
CLOCK=real MEMORY=8192 LIMIT=10800 exec "$here/../kernels/run.sh" 12 bash -c '
  /sbin/modprobe --all ip_vs ip_vs_rr dummy && mount -t tmpfs tmpfs /mnt && ln -s "$1"/{conda,images} /mnt &&
    WEFT_KUBERNETES=/mnt CARGO_TARGET_DIR=$2 SLOW=5 BUSY=1 "${@:3}"' - "$K" "$target" "$here/e2e.sh" "$@"
