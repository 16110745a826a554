//! Regression seeds: seeds that found bugs, which this crate's tests run again.

/// Each seed with the bug that it found. A change to the simulator can give a seed a different run, so each
/// bug also has its own test next to the fixed code.
pub const REGRESSIONS: &[(u64, &str)] = &[
    (
        8,
        "After a failed leadership transfer, the leader has no lease for the rest of the term. \
         Timers fired only under a lease, so sessions never expired again. Without a lease, they now \
         fire after a ReadIndex request.",
    ),
    (
        110,
        "Unless a restarted server withholds its vote for a while, a second leader is elected while \
         the first still holds a lease.",
    ),
    (
        2,
        "The simulated network duplicated RPCs, so a CAS was executed twice and its client saw a \
         failure. RPCs are now delivered at most once.",
    ),
    (
        72,
        "A client reacquired its fair lock with a shorter TTL, but the checker assumed that it still \
         relied on the longer one.",
    ),
    (
        13,
        "A partition that was scheduled before the faults ended took effect afterwards and isolated \
         a server permanently.",
    ),
    (
        16_926,
        "A server that found a leader late forwarded a request whose client had already timed out. \
         The request shortened a fair lock's lease that the client had since renewed.",
    ),
];
