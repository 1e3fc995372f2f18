//! Connects the core with foca: configures it, passes packets and timers in, and processes its packets, timers and
//! notifications.
//!
//! This module does no I/O.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::{Duration, Instant};

use foca::{Codec as _, OwnedNotification, PeriodicParams};

use super::join::ISOLATED_AFTER;
use super::{Codec, Core, DATAGRAM_BYTES_MAX, Dropped, Extension, Identity, Message, NodeId, Stamp, Timer, guard};
use crate::message::STAMP_BYTES_MAX;
use crate::seal;

/// Returns foca's settings.
///
/// With foca's presets each member of a small cluster sends an update only one to four times. At 10 % loss a suspected
/// member then often misses the suspicion, cannot refute it and is marked as down. Here each member sends an update 30
/// times, so a suspected member is sent about 30 copies in a cluster of any size. At 30 % loss it misses all of them
/// once in 1,000,000,000 suspicions. With 20 transmissions it would be once in 1,000,000, and a cluster of 50 members
/// has that many suspicions in a day.
pub(super) fn foca_config(has: impl Fn(Extension) -> bool) -> foca::Config {
    let every = |seconds: u64| {
        Some(PeriodicParams {
            frequency: Duration::from_secs(seconds),
            num_members: const { NonZeroUsize::new(1).unwrap() },
        })
    };

    // A simulation can disable one of scrimp's extensions of the gossip protocol. The affected settings then get the
    // values of foca's preset for a local network of 50 members.
    let transmissions = const { [NonZeroU8::new(6).unwrap(), NonZeroU8::new(30).unwrap()] };
    let [announce, announce_to_down] = if has(Extension::Announcements) { [5, 5] } else { [30, 65] };

    foca::Config {
        probe_period: Duration::from_millis(500),
        probe_rtt: Duration::from_millis(200),
        num_indirect_probes: const { NonZeroUsize::new(3).unwrap() },
        max_transmissions: transmissions[usize::from(has(Extension::Transmissions))],
        suspect_to_down_after: guard::SUSPICION_TIMEOUT,
        // Remember a dead member for a day. If it is forgotten too early, old updates that still circulate make it look
        // alive again.
        remove_down_after: Some(Duration::from_secs(24 * 3600)),
        max_packet_size: const { NonZeroUsize::new(DATAGRAM_BYTES_MAX - seal::OVERHEAD_BYTES - STAMP_BYTES_MAX).unwrap() },
        notify_down_members: true,
        periodic_announce: every(announce),
        periodic_announce_to_down_members: every(announce_to_down),
        periodic_gossip: Some(PeriodicParams {
            frequency: Duration::from_millis(200),
            num_members: const { NonZeroUsize::new(3).unwrap() },
        }),
    }
}

impl Core {
    /// Handles one of foca's timers. The core may postpone marking a suspect as down, or rejoin instead of probing.
    pub(super) fn fire_foca(&mut self, now: Instant, timer: foca::Timer<Identity>) {
        match &timer {
            foca::Timer::ChangeSuspectToDown { member_id, incarnation, .. }
                if let Some(wait) = self.postpone_down(now, *member_id, *incarnation) =>
            {
                self.schedule(now, wait, Timer::Foca(timer));
            }
            foca::Timer::ProbeRandomMember(_) if self.is_isolated(now, ISOLATED_AFTER) => self.rejoin(now),
            foca::Timer::ProbeRandomMember(_) => {
                let _ = self.foca.handle_timer(timer, &mut self.runtime);
                self.maintain_routes(now);
                self.check_balancers(now);
            }
            _ => {
                // Ignore the result: foca's errors here only report late or repeated timers, which it has skipped.
                let _ = self.foca.handle_timer(timer, &mut self.runtime);
            }
        }
    }

    /// Handles a packet of foca (the gossip library) that is addressed to this node's id.
    pub(super) fn handle_packet(&mut self, now: Instant, stamp: &Stamp, packet: &[u8]) -> Result<(), Dropped> {
        let mut updates = packet;
        let header = read_header(stamp, &mut updates)?;
        let header_bytes = packet.len() - updates.len();

        let packet = self.filter_updates(now, &header.src, packet, updates)?;
        let new_members = self.find_new_members(&header.src, &packet[header_bytes..])?;

        if header.message == foca::Message::Announce {
            self.report_newer_epoch(&header.src);
            self.accept_announcement(header)?;
        } else {
            if self.is_other_run_gone(&header.src) {
                self.report_newer_epoch(&header.src);
            }
            self.feed_foca(&packet)?;
        }

        self.drain_foca(now);
        self.note_introducer(now, stamp, &new_members);
        Ok(())
    }

    /// Passes a join request (foca's `Announce`) to foca, with this node's real identity as its destination. The sender
    /// could not fill that in, because it may know neither this node's advertised address nor its credential.
    pub(super) fn accept_announcement(&mut self, header: foca::Header<Identity>) -> Result<(), Dropped> {
        let mut packet = Vec::new();
        let header = foca::Header { dst: *self.foca.identity(), ..header };
        Codec.encode_header(&header, &mut packet).map_err(|_| Dropped::Invalid)?;
        self.feed_foca(&packet)
    }

    fn feed_foca(&mut self, packet: &[u8]) -> Result<(), Dropped> {
        // Late packets and outdated identities are normal; only malformed packets count as invalid.
        use foca::Error::{CustomBroadcast, DataTooBig, Decode, MalformedPacket};
        match self.foca.handle_data(packet, &mut self.runtime) {
            Err(CustomBroadcast(_) | DataTooBig | Decode(_) | MalformedPacket) => Err(Dropped::Invalid),
            _ => Ok(()),
        }
    }

    /// Processes the output of foca: first packets, then timers, then notifications.
    pub(super) fn drain_foca(&mut self, now: Instant) {
        while let Some((to, packet)) = self.runtime.to_send() {
            self.send_packet(now, &to, &packet);
        }

        while let Some((after, timer)) = self.runtime.to_schedule() {
            if let foca::Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &timer {
                self.suspicions.begin(now, member_id.node, *incarnation);
            }

            // Keep only one `RemoveDown` timer for each entry of foca's member list. Such a timer makes foca forget a
            // dead member after a day, so timers would pile up if forged updates kept replacing the entry with another
            // dead identity.
            if let foca::Timer::RemoveDown(id) = &timer {
                self.timers.cancel(|other| match other {
                    Timer::Foca(foca::Timer::RemoveDown(last)) => last.member_key() == id.member_key(),
                    _ => false,
                });
            }

            let after = after * self.joining.delay_factor(now, &timer);
            self.schedule(now, after, Timer::Foca(timer));
        }

        while let Some(notification) = self.runtime.to_notify() {
            self.handle_notification(now, &notification);
        }
    }

    /// Sends one of foca's packets, unless it is addressed to this node or would wrongly declare a member dead.
    pub(super) fn send_packet(&mut self, now: Instant, to: &Identity, packet: &[u8]) {
        let Ok(header) = Codec.decode_header(packet) else {
            return;
        };

        let is_active = || self.foca.iter_members().any(|member| member.id() == to);
        let node = match header.message {
            _ if to.member_key() == self.foca.identity().member_key() => return,
            // Do not tell a live member that it is dead. foca 2.0.0 sends this message when a suspicion times out, even
            // if the member has refuted the suspicion in time. In a lossy network, healthy members would rejoin under a
            // new identity again and again.
            foca::Message::TurnUndead if is_active() && self.has(Extension::TurnUndeadFilter) => return,
            // Address a join request for a dead member to any node id (0), because a new process with another id may
            // have its address by now.
            foca::Message::Announce if !is_active() && to.epoch > 0 => NodeId(0),
            _ => to.node,
        };

        // The node id 0 makes the packet a join request.
        if node == NodeId(0) {
            self.joining.last_request = Some(now);
            self.emit_directly(to.addr, to.node, &self.encode(node, Message::Swim(packet)));
            return;
        }

        self.send(to.addr, node, Message::Swim(packet));
        self.repeat_probe(&header);
        if let Some(reminder) = self.reminder_for_suspect(&header) {
            self.send(to.addr, node, Message::Swim(&reminder));
        }
    }

    /// Returns a packet that notifies the target of a probe that it is suspected, as in Lifeguard's buddy system. Only
    /// the suspect can refute a suspicion. If it has missed all updates, it would otherwise stay a suspect although it
    /// replies. Returns `None` for other packets and targets.
    fn reminder_for_suspect(&self, probe: &foca::Header<Identity>) -> Option<Vec<u8>> {
        if !matches!(probe.message, foca::Message::Ping(_)) || !self.has(Extension::DownConfirmation) {
            return None;
        }
        let suspect =
            self.foca.iter_members().find(|one| one.state() == foca::State::Suspect && *one.id() == probe.dst)?;

        let mut packet = Vec::new();
        Codec.encode_header(&foca::Header { message: foca::Message::Gossip, ..*probe }, &mut packet).ok()?;
        // In foca's packet format, the header is followed by the number of member updates. This packet has one: the
        // suspicion.
        packet.extend(1_u16.to_be_bytes());
        Codec.encode_member(suspect, &mut packet).ok()?;
        Some(packet)
    }

    fn handle_notification(&mut self, now: Instant, notification: &OwnedNotification<Identity>) {
        match notification {
            OwnedNotification::MemberUp(id) | OwnedNotification::Rename(_, id) => {
                self.joining.last_new_member = now;
                self.tcp_probes.clear();
                self.member_up(now, *id);
            }
            OwnedNotification::Active => self.note_joined(now),
            // foca has taken a new identity, and stays idle until a member accepts it. So send join requests again.
            OwnedNotification::Rejoin(_) => {
                self.count_renewal(now);
                self.begin_joining(now);
            }
            OwnedNotification::Idle => self.begin_joining(now),
            OwnedNotification::MemberDown(_) | OwnedNotification::Defunct => {}
        }

        self.schedule_publish(now);
    }
}

/// Decodes the header of foca's packet. Rejects a header whose source is not the sender of the message.
pub(super) fn read_header(stamp: &Stamp, packet: &mut &[u8]) -> Result<foca::Header<Identity>, Dropped> {
    let header = Codec.decode_header(packet).map_err(|_| Dropped::Invalid)?;
    let is_authentic = header.src.node == stamp.node && header.src.addr == stamp.addr;
    if is_authentic { Ok(header) } else { Err(Dropped::Invalid) }
}
