"""A long-distance link between two network namespaces, with 100 Mbit/s.

Usage: distance.py NAMESPACE NAMESPACE ROUND_TRIP_MS [ethernet | gigabit].

Each namespace gets an interface far0 or far1, without an address. With `ethernet`, a bridge can use it. The program prints a
line when both exist. Each line on standard input sets the share of lost packets. Many kernels of cloud machines lack netem.

With `gigabit`, the link has 1 Gbit/s. To keep up with that, it takes several TCP segments as one packet, as a network card
with segmentation offload does. A namespace is a name or a process id.
"""

import collections
import fcntl
import os
import random
import select
import struct
import subprocess
import sys
import time

DELAY = int(sys.argv[3]) / 2000
IS_GIGABIT = sys.argv[4:] == ["gigabit"]
# The usual rate is low so that this program keeps up with the tunnel's small packets. A download fills it on both paths, which
# hides the tunnel's cost at higher rates. tunnel_costs_little_processor_time measures without this link.
BYTES_PER_SECOND = (1e9 if IS_GIGABIT else 100e6) / 8
# A packet is dropped if it would wait longer than this for the link.
QUEUE_SECONDS = 0.05
TUNSETIFF, IFF_TUN, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0001, 0x0002, 0x1000
KIND = IFF_TAP if sys.argv[4:] == ["ethernet"] else IFF_TUN
TUNSETOFFLOAD, IFF_VNET_HDR, TUN_F_CSUM, TUN_F_TSO4 = 0x400454D0, 0x4000, 0x01, 0x02
FLAGS = KIND | IFF_NO_PI | (IFF_VNET_HDR if IS_GIGABIT else 0)
# The largest IP packet, and room for the header that describes its segments.
PACKET_BYTES_MAX = 65536 + 64


def interface(name, namespace):
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", name.encode(), FLAGS))
    if IS_GIGABIT:
        fcntl.ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    subprocess.run(["ip", "link", "set", name, "netns", namespace], check=True)
    return device


class Direction:
    def __init__(self, source, target):
        self.source, self.target = source, target
        self.packets = collections.deque()
        self.free_at = 0

    def receive(self, loss):
        now = time.monotonic()
        for _ in range(64):
            try:
                packet = os.read(self.source, PACKET_BYTES_MAX)
            except OSError:
                return
            if random.random() >= loss and self.free_at - now < QUEUE_SECONDS:
                self.free_at = max(self.free_at, now) + len(packet) / BYTES_PER_SECOND
                self.packets.append((self.free_at + DELAY, packet))

    def deliver(self):
        """Sends the packets that are due. Returns the seconds until the next one."""
        now = time.monotonic()
        while self.packets and self.packets[0][0] <= now:
            try:
                os.write(self.target, self.packets.popleft()[1])
            except OSError:
                pass  # The interface is down.
        return self.packets[0][0] - now if self.packets else 1


def main():
    random.seed(1)
    a, b = interface("far0", sys.argv[1]), interface("far1", sys.argv[2])
    directions, loss = [Direction(a, b), Direction(b, a)], 0
    print("ready", flush=True)
    while True:
        timeout = min([direction.deliver() for direction in directions])
        readable = select.select([a, b, sys.stdin], [], [], timeout)[0]
        if sys.stdin in readable:
            line = sys.stdin.readline()
            if not line:
                return
            loss = float(line)
        for direction in directions:
            if direction.source in readable:
                direction.receive(loss)


main()
