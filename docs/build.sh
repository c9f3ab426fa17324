#!/usr/bin/env bash
# Builds the pages of SUMMARY.md into a site in the given directory. Fails on a missing page, file
# or anchor. The site mirrors the repository, so that the same relative links work in both.
set -euo pipefail
site=$(realpath -m "$1")
cd "$(dirname "$0")/.."
book=$(mktemp -d)
trap 'rm -r "$book"' EXIT
status=0
fail() { echo "docs: $*" >&2; status=1; }

mkdir "$book/src"
cp docs/book.toml docs/site.css "$book"
sed 's|](|](docs/|; s|docs/\.\./||' docs/SUMMARY.md >"$book/src/SUMMARY.md"
mapfile -t pages < <(sed -n 's/.*](\(.*\))$/\1/p' "$book/src/SUMMARY.md")
cp --parents "${pages[@]}" "$book/src"
for page in docs/*.md docs/reference/*.md; do
  [ "$page" = docs/SUMMARY.md ] || [ -e "$book/src/$page" ] ||
    fail "$page is missing in docs/SUMMARY.md"
done
mdbook build --dest-dir "$site" "$book"

for page in "${pages[@]}"; do
  html=${page%.md}.html
  while IFS='#' read -r file anchor; do
    target=$html
    [ -z "$file" ] || target=$(realpath -ms --relative-to=. "$(dirname "$page")/$file")
    # Images and example files are published beside the pages.
    [ ! -f "$target" ] || cp --parents "$target" "$site"
    if [ ! -f "$site/$target" ]; then
      fail "$page links to $file, which is neither a page nor a file"
    elif [ -n "$anchor" ] && ! grep -qF "id=\"$anchor\"" "$site/$target"; then
      fail "$page links to the missing heading $file#$anchor"
    fi
  done < <(sed -n '/<main>/,/<\/main>/p' "$site/$html" | grep -oP '(href|src)="\K(?![a-z]+:)[^"]+' |
    sort -u)
done
exit $status
