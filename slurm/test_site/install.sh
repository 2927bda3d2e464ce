#!/bin/bash
# Unpack the test site's programs into a directory, without installing them on this host.
#
#   slurm/test_site/install.sh DIRECTORY
#
# They come from Debian unstable, through the Debian mirror that this host's apt uses.
set -euo pipefail

target=${1:?expected a directory}
packages=(slurmctld slurmd slurmdbd slurm-client slurm-wlm-basic-plugins slurm-wlm-mysql-plugin munge
  mariadb-server-core mariadb-server iproute2 apptainer squashfuse mergerfs)

fail() {
  printf 'test site: %s\n' "$*" >&2
  exit 1
}

mkdir -p "$target"
exec 9>"$target/lock"
flock 9
[[ ! -d $target/root || $(cat "$target/packages" 2>/dev/null) != "${packages[*]}" ]] || exit 0

# shellcheck disable=SC2016
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p) || true
[[ -n $mirror ]] || fail "apt knows no Debian mirror. The site needs a Debian host on which apt-get update has run."

work=$target/work
rm -rf "$work" "${target:?}/root"
mkdir -p "$work"/{lists/partial,archives/partial,empty,root}
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror sid main" >"$work/sources.list"
: >"$work/status" # With nothing installed, apt fetches every library, including the C library.
# apt's hooks would update this host's caches.
printf '#clear %s;\n' APT::Update::{Pre-Invoke,Post-Invoke,Post-Invoke-Success} >"$work/apt.conf"
apt=(apt-get -qq -c "$work/apt.conf" -o "Dir::Etc::SourceList=$work/sources.list"
  -o "Dir::Etc::SourceParts=$work/empty" -o "Dir::Etc::PreferencesParts=$work/empty" -o "Dir::State=$work"
  -o "Dir::State::Status=$work/status" -o "Dir::Cache=$work" -o "APT::Sandbox::User=$(id -un)")

echo "test site: unpacking Slurm, MariaDB and Apptainer from Debian unstable into $target" >&2
"${apt[@]}" --error-on=any update >&2
"${apt[@]}" install --yes --download-only --no-install-recommends "${packages[@]}" >&2
for archive in "$work"/archives/*.deb; do
  case ${archive##*/} in
    python3* | libpython3*) ;; # Virtual environments link to this host's Python.
    *) dpkg-deb --extract "$archive" "$work/root" ;;
  esac
done
for program in "$work"/root/usr/sbin/*-wlm; do # The packages' scripts would create these links.
  ln -s "${program##*/}" "${program%-wlm}"
done
echo "${packages[*]}" >"$target/packages"
mv "$work/root" "${target:?}/root"
rm -rf "$work"
