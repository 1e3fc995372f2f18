#cloud-config
# Makes a new machine a backend of your cluster when it starts for the first time. Paste this file as user data; it works
# in all clouds that have cloud-init, with Debian, Ubuntu, Fedora, Alma, Amazon Linux and others. Change the lines below
# that name your cluster, and replace the last command by those that start your application.
#
# Each program on the machine can read user data, and so the cluster key below. If that matters, store the key in your
# cloud's secret store and fetch it in `runcmd`, as aws.yaml does.
write_files:
  - path: /etc/scrimp/cluster.key
    permissions: "0640"
    content: |
      PASTE HERE /etc/scrimp/cluster.key OF YOUR BALANCER
  - path: /etc/scrimp/scrimp.toml
    content: |
      [cluster]
      seeds = ["10.0.0.1:7377"]         # the address of your balancer
      [[app]]
      name = "web"
      port = 8080
      domains = ["example.com"]
      health = "/up"

packages: [curl]

runcmd:
  # The address of install.sh is that of the release. This file is used only once, so try until the network works.
  - until curl -fsSL https://example.com/install.sh -o /run/install.sh && sh /run/install.sh; do sleep 5; done
  - chgrp -R scrimp /etc/scrimp
  - systemctl enable --now scrimp-backend
  - systemctl start your-application
