#cloud-config
# Makes a new machine a backend of your cluster, and deploys the site `shop` from an S3 bucket. Paste this file as user data.
# It needs cloud-init, and curl 7.75 or later. docs/guides/aws-spot.md says how to publish a release.
#
# Replace INVITATION, KEY-ID, SECRET, REGION, BUCKET-URL and INSTALL-URL. Get the invitation on a balancer:
#   scrimp invite --reusable web --domain example.com --use db
#
# User data is a secret. Its key reads the site's variables, and must allow nothing else. Its invitation lets a machine join.
# So only root and scrimp may reach the metadata service. `scrimp revoke web` revokes the invitation, and removes its machines.
write_files:
  - path: /root/scrimp-invitation
    permissions: "0600"
    content: |
      INVITATION
  - path: /root/bucket.curl
    permissions: "0600"
    content: |
      user = "KEY-ID:SECRET"
      aws-sigv4 = "aws:amz:REGION:s3"
      # The hash of an empty body.
      header = "x-amz-content-sha256: e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
  - path: /etc/scrimp-metadata.nft
    content: |
      table inet scrimp {
        chain output {
          type filter hook output priority 0;
          meta skuid { "root", "scrimp-backend" } accept
          ip daddr 169.254.0.0/16 tcp dport 80 reject
          ip6 daddr { fe80::/10, fd00:ec2::254, fd20:ce::254, fd00:42::42, fd00:a9fe:a9fe::1 } tcp dport 80 reject
        }
      }
  - path: /etc/systemd/system/scrimp-backend.service.d/metadata.conf
    content: |
      [Service]
      ExecStartPre=+nft -f /etc/scrimp-metadata.nft
  - path: /usr/local/bin/deploy-shop
    permissions: "0755"
    content: |
      #!/bin/sh -eu
      # Usage: deploy-shop [RELEASE [-- MIGRATION...]]. The default is the release that the object `current` points to.
      get() { curl -fsS --max-time 600 --config /root/bucket.curl "BUCKET-URL/releases/$1"; }
      umask 077; exec 9>/run/deploy-shop; flock 9; umask 022
      if [ $# = 0 ]; then name=$(get current); else name=$1; shift; fi
      case $name in '' | .* | */*) echo "not a release: $name"; exit 1 ;; esac
      release=/srv/shop/releases/$name
      scrimp deploy --check-directory shop "$release" # no other user may be able to replace `prepare`
      if [ ! -e "$release/.complete" ]; then
          rm -rf "$release"; mkdir -p "$release"; cd "$release"
          get "$name.tar.gz" | tar -xzo --no-same-permissions
          [ ! -e prepare ] || sh -e prepare 9>&-
          sync -f .; touch .complete; touch -d @0 . # a release that never passes is deleted first
      fi
      variables=$(get "$name.env")
      printf '%s\n#\n' "$variables" | scrimp deploy shop "$release" --set-environment - "$@" 9>&-
      touch "$release"; ls -dt /srv/shop/releases/* | tail -n +6 | xargs -d '\n' rm -rf

packages: [curl, nftables]

# These run only once, so each step is retried until it works. `scrimp join` itself waits for a balancer.
runcmd:
  - until curl -fsSL INSTALL-URL/install.sh -o /run/install.sh && sh /run/install.sh; do sleep 5; done
  - scrimp join - < /root/scrimp-invitation
  - rm /root/scrimp-invitation
  - until /usr/local/bin/deploy-shop; do sleep 30; done
