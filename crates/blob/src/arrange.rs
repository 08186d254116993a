//! Rebalances a blob's holders after nodes join or leave.

use crate::{Place, weight};

/// A change to a blob's holders.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step<'a> {
    /// The new list of holders. New holders rebuild the lost data from the others.
    Hold(Vec<&'a str>),
    /// Moves the data of the holder at this index to this node, which then replaces that holder.
    Move(usize, &'a str),
}

/// Returns the next rebalancing step, or `None` if none is needed.
///
/// `held` lists the replica holders, or the shard holders in shard order. `copies` is the target
/// replica count, or `None` for an erasure-coded blob. `all` lists the existing nodes; any other
/// node is permanently lost.
///
/// Lost holders are replaced first. Then the blob moves to where a new write would place it.
pub fn arrange<'a>(
    blob: &[u8],
    held: &'a [String],
    copies: Option<usize>,
    all: &[Place<'a>],
) -> Option<Step<'a>> {
    let is_there = |node: &str| all.iter().any(|place| place.node == node);
    let answers = |node: &str| all.iter().any(|place| place.node == node && place.answers);
    let holds = |node: &str| held.iter().any(|holder| holder == node);
    let free = all.iter().filter(|place| place.answers && !holds(place.node));
    let mut free: Vec<&str> = free.map(|place| place.node).collect();
    free.sort_by_key(|node| weight(blob, node));
    let mut now: Vec<&str> = held.iter().map(String::as_str).collect();
    for holder in now.iter_mut().filter(|holder| !is_there(holder)) {
        *holder = free.pop().unwrap_or(holder);
    }
    if let Some(copies) = copies {
        let living = |now: &[&str]| now.iter().filter(|holder| is_there(holder)).count();
        while living(&now) < copies
            && let Some(new) = free.pop()
        {
            now.push(new);
        }
        if living(&now) >= copies {
            now.retain(|holder| is_there(holder));
        }
    }
    if !now.iter().eq(held.iter()) {
        return Some(Step::Hold(now));
    }
    let least = (0..now.len()).min_by_key(|at| weight(blob, now[*at]))?;
    let best = free.pop().filter(|_| answers(now[least]))?;
    (weight(blob, best) > weight(blob, now[least])).then_some(Step::Move(least, best))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Redundancy, holders};
    use synod_base::Rng;

    fn places(nodes: &[String]) -> Vec<Place<'_>> {
        nodes.iter().map(|node| Place { node, answers: true }).collect()
    }

    /// A blob of a cluster whose nodes come and go.
    struct Blob {
        id: [u8; 4],
        copies: bool,
        by: Vec<String>,
        /// Those who have made what they are to hold.
        whole: Vec<String>,
    }

    impl Blob {
        /// Whether something was to be done.
        fn arrange(&mut self, nodes: &[String]) -> bool {
            let (held, all) = (self.by.clone(), places(nodes));
            let copies = self.copies.then(|| Redundancy::of(nodes.len(), None).parts());
            match arrange(&self.id, &held, copies, &all) {
                None => return false,
                Some(Step::Hold(now)) => {
                    self.by = now.into_iter().map(str::to_owned).collect();
                    self.whole.retain(|node| self.by.contains(node));
                }
                Some(Step::Move(at, to)) => {
                    // Who has nothing yet gives nothing.
                    if let Some(own) = self.whole.iter_mut().find(|node| **node == held[at]) {
                        *own = to.to_owned();
                        self.by[at] = to.to_owned();
                    }
                }
            }
            true
        }
    }

    /// As many nodes as may be lost leave for good before the others have made up for it.
    #[test]
    fn nothing_is_lost_while_nodes_come_and_go() {
        let mut rng = Rng::new(7);
        for round in 0..400_u32 {
            let mut nodes: Vec<String> = (0..9).map(|n| format!("n{n}")).collect();
            let of = Redundancy::of(nodes.len(), (round % 2 == 1).then_some(1 << 20));
            let id = round.to_be_bytes();
            let first = holders(&id, &places(&nodes), of.parts());
            let by: Vec<String> = first.into_iter().map(str::to_owned).collect();
            let mut blob = Blob { id, copies: of.data == 1, whole: by.clone(), by };
            let mut lost = 0;
            for step in 0..200 {
                match rng.below(8) {
                    0 if lost < of.parity && nodes.len() > of.parts() + 1 => {
                        let gone = nodes.remove(rng.below(nodes.len() as u64) as usize);
                        blob.whole.retain(|node| *node != gone);
                        lost += 1;
                    }
                    1 if nodes.len() < 12 => nodes.push(format!("m{step}")),
                    2 => {
                        blob.whole = blob.by.iter().filter(|n| nodes.contains(n)).cloned().collect()
                    }
                    _ => drop(blob.arrange(&nodes)),
                }
                assert!(blob.whole.len() >= of.data, "{:?}, whole at {:?}", blob.by, blob.whole);
                if blob.whole.len() == blob.by.len() {
                    lost = 0;
                }
            }
            while blob.arrange(&nodes) {
                blob.whole.clone_from(&blob.by);
            }
            let all = places(&nodes);
            let mut wanted = holders(&id, &all, of.parts());
            let mut found: Vec<&str> = blob.by.iter().map(String::as_str).collect();
            wanted.sort_unstable();
            found.sort_unstable();
            assert_eq!(found, wanted, "it is where it would be written now");
        }
    }

    #[test]
    fn what_cannot_be_replaced_stays_as_it_is() {
        let names = |text: &str| text.chars().map(String::from).collect::<Vec<String>>();
        let (three, two) = (names("abc"), names("ab"));
        // One of three is lost for now, and nobody can take its place.
        assert_eq!(arrange(b"x", &three, Some(3), &places(&two)), None);
        // It was removed: two copies are what two nodes can have.
        let found = arrange(b"x", &three, Some(2), &places(&two));
        assert_eq!(found, Some(Step::Hold(vec!["a", "b"])));
        // Who does not answer takes nothing over.
        let four = names("abcd");
        let mut all = places(&four[1..]);
        assert_eq!(arrange(b"x", &three, Some(3), &all), Some(Step::Hold(vec!["d", "b", "c"])));
        all[2].answers = false;
        assert_eq!(arrange(b"x", &three, Some(3), &all), None);
    }
}
