"""End-to-end encryption between nodes: the pinned keys of each run's machines, and envelope sequence numbers.

To *seal* a message is to encrypt and authenticate it for the receiver's machine, so that the hub can only relay it. Its
*envelope* binds it to the federation, the run and attempt, both machines and parties, its tag and a sequence number. The
receiver builds the envelope that it expects, so a replayed, reordered or redirected message does not open.

A machine's keys are *pinned* when they are first seen, and other keys for that name are rejected afterwards. Its *epoch*
identifies its database. Before a run's first message, call :meth:`SealedChannel.pin` and :meth:`SealedChannel.bind`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import final

from hansa.deployment.identity.certificates import read_undated
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.keys import SealingPublic
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Mailbox, Parcel
from hansa.deployment.wire.packets import LARGEST
from hansa.deployment.wire.sealing import Envelope, Sequence, open_sealed, read_header, seal
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import IdentityError, SealError


@final
class SealedChannel:
    """Seals a node's messages to other nodes, and opens theirs.

    Args:
        credentials: returns the node's current credentials.
        mailbox: assigns sequence numbers, in the same transaction as the message.
        spool: stores large messages.
        clock: returns the POSIX time.
    """

    def __init__(
        self, credentials: Callable[[], Credentials], mailbox: Mailbox, spool: Spool, clock: Callable[[], float]
    ) -> None:
        self._credentials = credentials
        self._mailbox = mailbox
        self._spool = spool
        self._clock = clock
        self._pins = credentials().pins()
        self._keys: dict[tuple[str, str], SealingPublic] = {}  # by run and machine
        self._epochs: dict[tuple[str, str], str] = {}  # by run and machine
        self._plans: dict[str, str] = {}  # the plan's digest, by run

    def require_known(self, certificates: Mapping[str, str], recalled: Collection[str] = ()) -> None:
        """Check that each machine's keys match those pinned for it, or pin them on first use.

        Unlike :meth:`pin`, this does not register the keys for a run.

        Args:
            certificates: PEM certificates by machine, which must be currently valid.
            recalled: machines revoked since the certificates were sent; they are skipped.

        Raises:
            IdentityError: as for :meth:`pin`.
        """
        self._verify_and_pin(certificates, recalled, check_expiry=True)

    def read_fingerprints(self, certificates: Mapping[str, str]) -> dict[str, str]:
        """Return the key fingerprint in each machine's PEM certificate, without pinning it; empty for one without keys."""
        authority = self._credentials().authority_pem
        keys = {name: read_undated(pem.encode(), authority).sealing for name, pem in certificates.items()}
        return {name: "" if sealing is None else sealing.fingerprint for name, sealing in keys.items()}

    def pin(self, run: str, certificates: Mapping[str, str], recalled: Collection[str] = ()) -> None:
        """Register the keys of all machines in a starting run, until :meth:`forget`.

        Args:
            run: the run's ID.
            certificates: PEM certificates by machine. Expiry is not rechecked, because a run may outlast them.
            recalled: machines revoked since the certificates were sent; they are skipped.

        Raises:
            IdentityError: a certificate belongs to another machine, or its keys differ from those pinned on first use.
        """
        keys_by_machine = self._verify_and_pin(certificates, recalled, check_expiry=False)
        for machine, keys in keys_by_machine.items():
            self._keys[run, machine] = keys

    def hub_keys(self, certificate: str) -> SealingPublic:
        """Return the hub's keys from its PEM certificate, which must be currently valid.

        Raises:
            IdentityError: the certificate is not the hub's, or its keys differ from those pinned on first use.
        """
        return self._verify_and_pin({HUB: certificate}, (), check_expiry=True)[HUB]

    def _verify_and_pin(
        self, certificates: Mapping[str, str], recalled: Collection[str], check_expiry: bool
    ) -> dict[str, SealingPublic]:
        """Verify each machine's certificate, pin its keys or compare them with the pinned ones, and return them."""
        keys: dict[str, SealingPublic] = {}
        for name, pem in certificates.items():
            if name in recalled:
                continue

            certificate = read_undated(pem.encode(), self._credentials().authority_pem)
            if check_expiry:
                certificate.require_valid(self._clock())

            identity = certificate.identity
            if identity.name != name or identity.kind not in ("node", "hub") or certificate.sealing is None:
                raise IdentityError(f"certificate mismatch: the certificate for '{name}' belongs to {identity}")

            self._pins.pin(name, certificate.sealing)
            keys[name] = certificate.sealing

        return keys

    def signing_key(self, run: str, machine: str) -> bytes | None:
        """Return a machine's signature verification key for a run, or None if it is unknown."""
        keys = self._keys.get((run, machine))
        return None if keys is None else keys.sign

    def bind(self, run: str, epochs: Mapping[str, str], *, plan: str) -> None:
        """Bind a run's messages to its machines' epochs and to its plan.

        Args:
            run: the run's ID.
            epochs: by machine. A machine that was restored from a backup has another, and cannot continue the run.
            plan: the plan's digest, so that nodes that were offered different plans cannot communicate.
        """
        self._plans[run] = plan
        for machine, epoch in epochs.items():
            self._epochs[run, machine] = epoch

    def runs_with(self, name: str, epoch: str) -> frozenset[str]:
        """Return the runs that began with this epoch of a machine."""
        return frozenset(
            run for (run, machine), bound_epoch in self._epochs.items() if machine == name and bound_epoch == epoch
        )

    def recall(self, name: str) -> None:
        """Drop a revoked machine's keys from all runs, so that no message to or from it can be sealed or opened."""
        for run, machine in list(self._keys):
            if machine == name:
                del self._keys[run, machine]

    def forget(self, run: str) -> None:
        """Drop a finished run's keys, epochs and plan."""
        self._plans.pop(run, None)
        for table in (self._keys, self._epochs):
            for bound_run, machine in list(table):
                if bound_run == run:
                    del table[bound_run, machine]

    def seal(self, spec: RunSpec, sender: str, receiver: str, body: Body) -> Body:
        """Seal a message body in an envelope that only the receiver's machine can open.

        Raises:
            SealError: the receiver's keys are unknown or revoked.
        """
        host = spec.hosts[receiver]
        peer_keys = self._peer_keys(spec, host)
        local_keys = self._credentials().sealing

        me = self._credentials().identity.name
        context = self._context(spec, sender_epoch=self._mailbox.epoch, receiver_epoch=self._epoch(spec, host))
        number = self._mailbox.next_number(_sequence_scope(spec), sender, receiver)
        envelope = self._envelope(
            context, sender_host=me, receiver_host=host, sender=sender, receiver=receiver, tag=body.tag, number=number
        )

        if body.inline is not None:
            ciphertext = seal(envelope, body.inline, local_keys, peer_keys)
            return Body(body.tag, len(ciphertext), inline=ciphertext)

        name = self._spool.fresh()
        seal(envelope, self._spool.path(body.blob), local_keys, peer_keys, to=self._spool.path(name))
        return Body(body.tag, self._spool.path(name).stat().st_size, inline=None, blob=name)

    def open(self, spec: RunSpec, parcel: Parcel) -> Body:
        """Open an envelope and return its body. The sequence number is consumed in the current transaction.

        Raises:
            SealError: the envelope is out of sequence for this run, sender and receiver, or is not from the sender's machine.
        """
        host = spec.hosts[parcel.sender]
        body = parcel.body
        peer_keys = self._peer_keys(spec, host)
        local_keys = self._credentials().sealing

        scope = _sequence_scope(spec)
        number = self._mailbox.last_number(scope, parcel.sender, parcel.receiver) + 1
        source = body.inline if body.inline is not None else self._spool.path(body.blob)
        Sequence(number).accept(read_header(source).envelope.sequence)  # raises unless it has the expected number

        me = self._credentials().identity.name
        context = self._context(spec, sender_epoch=self._epoch(spec, host), receiver_epoch=self._mailbox.epoch)
        expected = self._envelope(
            context,
            sender_host=host,
            receiver_host=me,
            sender=parcel.sender,
            receiver=parcel.receiver,
            tag=body.tag,
            number=number,
        )

        if isinstance(source, bytes):
            frame = open_sealed(source, expected, local_keys, peer_keys)
            plaintext = Body(body.tag, len(frame), inline=frame)
        else:
            name = self._spool.fresh()
            open_sealed(source, expected, local_keys, peer_keys, to=self._spool.path(name), limit=LARGEST)
            plaintext = Body(body.tag, self._spool.path(name).stat().st_size, inline=None, blob=name)

        # Only an envelope that opened consumes its number, so a forged one cannot displace the real one.
        self._mailbox.next_number(scope, parcel.sender, parcel.receiver)
        return plaintext

    def _peer_keys(self, spec: RunSpec, host: str) -> SealingPublic:
        peer_keys = self._keys.get((spec.run, host))
        if peer_keys is None:
            raise SealError(f"the keys of '{host}' are not known in run {spec.run}, or were revoked")
        return peer_keys

    def _epoch(self, spec: RunSpec, host: str) -> str:
        epoch = self._epochs.get((spec.run, host))
        if epoch is None:
            raise SealError(f"run {spec.run} started without the epoch of '{host}', to which its messages are bound")
        return epoch

    def _context(self, spec: RunSpec, sender_epoch: str, receiver_epoch: str) -> str:
        """Return an envelope's ``run`` field: the run and attempt, both machines' epochs, and the plan's digest."""
        return f"{_sequence_scope(spec)}/{sender_epoch}/{receiver_epoch}/{self._plans[spec.run]}"

    def _envelope(
        self, context: str, sender_host: str, receiver_host: str, sender: str, receiver: str, tag: str, number: int
    ) -> Envelope:
        federation = self._credentials().identity.federation
        return Envelope(
            federation=federation,
            run=context,
            sender_host=sender_host,
            receiver_host=receiver_host,
            sender=sender,
            receiver=receiver,
            tag=tag,
            sequence=number,
        )


def _sequence_scope(spec: RunSpec) -> str:
    """Return the scope of sequence numbers, which restart with each attempt."""
    return f"{spec.run}/{spec.attempt}"
