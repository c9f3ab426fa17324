# shellcheck shell=bash
# For scripts that download packages of any release of Debian, from the mirror in this machine's apt
# settings.

# Prints the first source of apt that is Debian's main archive, which has all releases.
mirror() {
  # shellcheck disable=SC2016
  apt-get "$@" indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p
}

# use_release SUITE: fetches the package lists of a release into the current directory, and sets
# `apt` to the options with which apt-get and apt-cache use them. The lists of this machine stay as
# they are.
use_release() {
  local source
  apt=(-qq -o "Dir::State::lists=$PWD/lists" -o "Dir::Cache=$PWD/cache"
    -o Dir::State::status=/dev/null
    -o "APT::Sandbox::User=$(id -un)" -o Acquire::Languages=none -o Acquire::Retries=5)
  mkdir -p lists/partial cache
  source=$(mirror)
  if [ -z "$source" ]; then # This machine has no package lists yet. Third-party sources may fail.
    apt-get "${apt[@]}" update || true
    source=$(mirror "${apt[@]}")
  fi
  if [ -z "$source" ]; then
    echo "${0##*/}: apt knows no mirror of Debian; add one to its sources" >&2
    return 1
  fi
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $source $1 main" \
    >sources.list
  apt+=(-o "Dir::Etc::sourcelist=$PWD/sources.list" -o Dir::Etc::sourceparts=-)
  apt-get "${apt[@]}" update
}
