#cloud-config
# Makes a new machine a backend of your cluster. Paste this file as user data. It needs cloud-init.
#
# Replace INVITATION and INSTALL-URL. Get the invitation on a balancer, after `scrimp init --deployers`:
#   scrimp invite --reusable web-spot --domain example.com --use db
#
# The machine fetches each site whose `machines` matches the name of the invitation, as `web-*` does.
#
# User data is a secret. Its invitation lets a machine join, and read those sites with their variables.
# So only root and scrimp may reach the metadata service. `scrimp revoke web-spot` revokes the invitation, and removes its machines.
write_files:
  - path: /root/scrimp-invitation
    permissions: "0600"
    content: |
      INVITATION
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

packages: [curl, nftables]

# These run only once, so each step is retried until it works. `scrimp join` itself waits for a balancer.
runcmd:
  - until curl -fsSL INSTALL-URL/install.sh -o /run/install.sh && sh /run/install.sh; do sleep 5; done
  - scrimp join - < /root/scrimp-invitation
  - rm /root/scrimp-invitation
