//! Limits the bytes that a peer may send before it is verified.

pub struct Allowance {
    left: usize,
    /// The part that early data may not use, so that the handshake can always complete.
    reserved: usize,
}

impl Allowance {
    /// Allow `total` bytes, of which `used` have arrived. Early data may use half of the total.
    pub fn new(total: usize, used: usize) -> Self {
        Self {
            left: total.saturating_sub(used),
            reserved: total / 2,
        }
    }

    pub fn permits(&self, datagram: &[u8]) -> bool {
        let is_early = datagram.first().is_some_and(|first| first & 0xB0 == 0x90); // a long header of type 0-RTT
        datagram.len() <= self.left.saturating_sub(if is_early { self.reserved } else { 0 })
    }

    /// Count a datagram if it is permitted, and return whether it is.
    pub fn take(&mut self, datagram: &[u8]) -> bool {
        let is_permitted = self.permits(datagram);
        if is_permitted {
            self.left -= datagram.len();
        }
        is_permitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EARLY: u8 = 0xD0;
    const HANDSHAKE: u8 = 0xE0;

    #[test]
    fn a_refused_datagram_uses_nothing() {
        let mut allowance = Allowance::new(1000, 400);
        assert!(!allowance.take(&[HANDSHAKE; 601]));
        assert!(allowance.take(&[HANDSHAKE; 600]));
        assert!(!allowance.take(&[HANDSHAKE; 1]));
    }

    #[test]
    fn early_data_leaves_half_for_the_handshake() {
        let mut allowance = Allowance::new(1000, 100);
        assert!(allowance.take(&[EARLY; 400]));
        assert!(!allowance.take(&[EARLY; 1]));
        assert!(allowance.take(&[HANDSHAKE; 500]));
    }

    #[test]
    fn a_first_datagram_above_the_total_leaves_nothing() {
        assert!(!Allowance::new(1000, 1200).permits(&[HANDSHAKE; 1]));
    }
}
