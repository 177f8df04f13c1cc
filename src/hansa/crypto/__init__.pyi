from hansa.crypto.mpc.shamir import join as join
from hansa.crypto.mpc.shamir import split as split
from hansa.crypto.primitives.key_agreement import agreed_key as agreed_key
from hansa.crypto.primitives.key_agreement import public_key as public_key
from hansa.crypto.primitives.key_agreement import seal as seal
from hansa.crypto.primitives.key_agreement import unseal as unseal
from hansa.crypto.primitives.prg import add_keystream as add_keystream
from hansa.crypto.primitives.prg import keystream as keystream
from hansa.crypto.primitives.streaming_aead import decrypt as decrypt
from hansa.crypto.primitives.streaming_aead import encrypt as encrypt
from hansa.crypto.transparency.merkle_tree import MerkleTree as MerkleTree
from hansa.crypto.transparency.merkle_tree import verify_consistency as verify_consistency
from hansa.crypto.transparency.merkle_tree import verify_inclusion as verify_inclusion
from hansa.crypto.zk.committed_sum import CommittedSum as CommittedSum
from hansa.crypto.zk.norm_proof import NormProof as NormProof
from hansa.export.protection.trigger_set import TriggerSet as _TriggerSet
from hansa.export.protection.watermark import Watermark as _Watermark
from hansa.export.protection.watermark import watermark_p_value as _watermark_p_value

# Names of 0.2.0
ProvenNorm = NormProof
TriggerSet = _TriggerSet
Watermark = _Watermark
false_claim = _watermark_p_value
