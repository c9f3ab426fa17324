#!/bin/sh
# libraries.sh PROGRAM ROOT: copies a program's shared libraries and its loader into an image.
set -eu
for library in $(ldd "$1" 2>/dev/null | grep -o '/[^ ]*'); do
  install -D "$library" "$2$library"
done
# This machine may find a library, such as that of a newer GCC, only by its loader's cache.
[ ! -e /etc/ld.so.cache ] || [ -z "${library:-}" ] || install -D -m 644 -t "$2/etc" /etc/ld.so.cache
