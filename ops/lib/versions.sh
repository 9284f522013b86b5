# shellcheck shell=bash
# Names the versions of CRIU and runc with which Tidepool is tested. ops/lib/suite.sh sources it.
# docs/install.md tells how to change them.
# shellcheck disable=SC2034 # The scripts that source this file read the variables.

# The versions of Debian's packages, and their suite.
TESTED_CRIU=4.2.1-1
TESTED_RUNC=1.3.6+ds1-1
PROGRAMS_SUITE=forky

# A moment at which that suite had both versions, as Debian's snapshot archive writes it.
PROGRAMS_SNAPSHOT=20261030T120000Z
