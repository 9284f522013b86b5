#!/bin/sh
# Adds the account $1, unless it exists. It edits the files itself: not every image has useradd.
set -eu
name=$1
if grep -qs "^$name:" /etc/passwd; then exit 0; fi
id=1000
while grep -qs "^[^:]*:[^:]*:$id:" /etc/passwd /etc/group; do id=$((id + 1)); done
echo "$name:x:$id:$id::/home/$name:/bin/bash" >>/etc/passwd
grep -qs "^$name:" /etc/group || echo "$name:x:$id:" >>/etc/group
if [ -f /etc/shadow ]; then echo "$name:*:20000:0:99999:7:::" >>/etc/shadow; fi
mkdir -p "/home/$name"
for file in /etc/skel/.[!.]* /etc/skel/*; do
    if [ -e "$file" ] && [ ! -e "/home/$name/${file##*/}" ]; then cp -R "$file" "/home/$name/"; fi
done
chown -R "$id:$id" "/home/$name"
