#!/bin/sh
# Gives the account `user` the rights that E2B's programs count on.
set -eu
mkdir -p /etc/sudoers.d /code /home/user
echo 'user ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/e2b-user
chmod 440 /etc/sudoers.d/e2b-user
chmod 777 /code
chown user /home/user
# Directories only: a changed file would be copied.
if [ -d /usr/local ]; then find /usr/local -type d -exec chmod 777 {} +; fi
