#!/bin/sh
# chart.sh FILE [REPOSITORY TAG DIGEST]: packs the Helm chart, with that image as its default. Needs
# no helm.
set -eu
file=$(realpath "$1")
cd "$(dirname "$0")/../examples/daemonset"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

mkdir "$work/weft"
cp -r Chart.yaml templates uninstall.yaml values.schema.json values.yaml weft.yaml "$work/weft/"
if [ $# -gt 1 ]; then
  sed -i "s#image: weft.invalid/.*#image: $2:$3@$4#" "$work/weft/weft.yaml"
fi
tar -C "$work" --sort=name --mtime="@${SOURCE_DATE_EPOCH:-$(date +%s)}" --owner=0 --group=0 \
  --numeric-owner --mode=u+w,go=u-w -I 'gzip -9n' -cf "$file" weft
