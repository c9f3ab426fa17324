#!/bin/sh
# archive.sh ROOT NAME:TAG[,NAME:TAG...] OUT.tar [ENTRYPOINT [ARGUMENT]]: packs the directory ROOT
# into a single-layer image for `docker load`, `ctr images import`, `podman load` or
# `skopeo copy docker-archive:`. Needs tar and sha256sum.
set -eu
root=$1 names=$2 out=$3 entrypoint=${4:-} argument=${5:-}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Reproducible: fixed timestamps, owners and file order.
tar -C "$root" --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -cf "$work/layer.tar" .
layer=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
case ${ARCH:-$(uname -m)} in
  x86_64) machine=amd64 ;;
  aarch64) machine=arm64 ;;
  *) machine=$(uname -m) ;;
esac
command='"Env":["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]'
[ -z "$entrypoint" ] || command="$command,\"Entrypoint\":[\"$entrypoint\"]"
[ -z "$argument" ] || command="$command,\"Cmd\":[\"$argument\"]"
rootfs=$(printf '{"type":"layers","diff_ids":["sha256:%s"]}' "$layer")
printf '{"architecture":"%s","os":"linux","config":{%s},"rootfs":%s}' \
  "$machine" "$command" "$rootfs" >"$work/config.json"
printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["layer.tar"]}]' \
  "$(echo "$names" | sed 's/,/","/g')" >"$work/manifest.json"
tar -C "$work" --mtime=@0 --owner=0 --group=0 --numeric-owner \
  -cf "$out" manifest.json config.json layer.tar
