//! Parses replies, so that they can be compared where Redis leaves the exact reply open.

use bytes::Bytes;

/// A reply: what kind, and what is in it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tree {
    /// The line of a simple reply, with its kind, or of a bulk string, `$`.
    Leaf(u8, Bytes),
    /// `*`, `~`, `%` (keys and values in turn), or a null array.
    Node(u8, Vec<Tree>),
}

/// Parses one whole reply.
pub fn parse(reply: &[u8]) -> Tree {
    let mut rest = reply;
    let tree = take(&mut rest);
    assert!(rest.is_empty(), "a single reply: {reply:?}");
    tree
}

fn take(rest: &mut &[u8]) -> Tree {
    let end = rest
        .windows(2)
        .position(|two| two == b"\r\n")
        .expect("a line");
    let (kind, line) = (rest[0], &rest[1..end]);
    *rest = &rest[end + 2..];
    let length = || std::str::from_utf8(line).unwrap().parse::<i64>().unwrap();
    match kind {
        b'$' if length() >= 0 => {
            let (text, after) = rest.split_at(length() as usize);
            *rest = &after[2..];
            Tree::Leaf(kind, Bytes::copy_from_slice(text))
        }
        b'*' | b'~' | b'%' if length() >= 0 => {
            let times = if kind == b'%' { 2 } else { 1 };
            let elements = (0..length() * times).map(|_| take(rest)).collect();
            Tree::Node(kind, elements)
        }
        b'$' => Tree::Leaf(b'-', Bytes::from_static(b"nil")),
        _ => Tree::Leaf(kind, Bytes::copy_from_slice(line)),
    }
}

impl Tree {
    /// All bulk strings in it.
    pub fn bulks(&self) -> Vec<Bytes> {
        match self {
            Tree::Leaf(b'$', text) => vec![text.clone()],
            Tree::Leaf(..) => Vec::new(),
            Tree::Node(_, elements) => elements.iter().flat_map(Tree::bulks).collect(),
        }
    }

    /// Sorts the elements, in groups of `together`.
    pub fn sorted(self, together: usize) -> Tree {
        let Tree::Node(kind, elements) = self else {
            return self;
        };
        let mut groups: Vec<Vec<Tree>> = elements.chunks(together).map(<[Tree]>::to_vec).collect();
        groups.sort();
        Tree::Node(kind, groups.concat())
    }

    /// Sorts the elements of a scan's page, which is the second element.
    pub fn page_sorted(self, together: usize) -> Tree {
        match self {
            Tree::Node(kind, mut elements) if elements.len() == 2 => {
                let found = elements.remove(1).sorted(together);
                elements.push(found);
                Tree::Node(kind, elements)
            }
            other => other,
        }
    }

    /// The number and kinds of the elements, without their values.
    pub fn shape(self) -> Tree {
        match self {
            Tree::Leaf(b'-', text) => Tree::Leaf(b'-', text),
            Tree::Leaf(kind, _) => Tree::Leaf(kind, Bytes::new()),
            Tree::Node(kind, elements) => {
                Tree::Node(kind, elements.into_iter().map(Tree::shape).collect())
            }
        }
    }

    /// A reply about a stream, without moments and without how long ago something was.
    pub fn without_times(self) -> Tree {
        let time = || Tree::Leaf(b':', Bytes::from_static(b"time"));
        let (kind, elements) = match self {
            Tree::Node(kind, elements) => (kind, elements),
            Tree::Leaf(b':', text) if text.len() >= 13 => return time(),
            leaf => return leaf,
        };
        let is_int = |element: &Tree| matches!(element, Tree::Leaf(b':', _));
        let is_pending = elements.len() == 4 && elements[2..].iter().all(is_int);
        let mut name = Bytes::new();
        let each = elements.into_iter().enumerate().map(|(at, element)| {
            let is_time = is_pending && at == 2 || [&b"idle"[..], b"inactive"].contains(&&name[..]);
            match element {
                Tree::Leaf(b':', text) if is_time && !text.starts_with(b"-") => time(),
                Tree::Leaf(kind, text) => {
                    name = text.clone();
                    Tree::Leaf(kind, text).without_times()
                }
                node => node.without_times(),
            }
        });
        Tree::Node(kind, each.collect())
    }

    /// Removes the fields with these names, and their values.
    #[allow(dead_code)] // The router's comparison has no use for it.
    pub fn without_fields(self, names: &[&str]) -> Tree {
        let Tree::Node(kind, elements) = self else {
            return self;
        };
        let (mut kept, mut elements) = (Vec::new(), elements.into_iter());
        while let Some(element) = elements.next() {
            match element {
                Tree::Leaf(b'$', name) if names.iter().any(|listed| name == listed) => {
                    _ = elements.next()
                }
                element => kept.push(element.without_fields(names)),
            }
        }
        Tree::Node(kind, kept)
    }

    /// Writes fractions as Redis 7 writes coordinates. Redis 8 writes as few digits as necessary.
    pub fn with_17_decimals(self) -> Tree {
        match self {
            Tree::Leaf(kind @ (b'$' | b','), text) if is_coordinate(&text) => {
                let number = String::from_utf8_lossy(&text).parse::<f64>();
                Tree::Leaf(
                    kind,
                    number.map_or(text, |number| format!("{number:.17}").into()),
                )
            }
            Tree::Node(kind, elements) => Tree::Node(
                kind,
                elements.into_iter().map(Tree::with_17_decimals).collect(),
            ),
            leaf => leaf,
        }
    }

    /// Replaces each element `-0` by `0`.
    pub fn without_negative_zeros(self) -> Tree {
        match self {
            Tree::Leaf(kind, text) if text[..] == b"-0"[..] => {
                Tree::Leaf(kind, Bytes::from_static(b"0"))
            }
            Tree::Node(kind, elements) => {
                let elements = elements.into_iter().map(Tree::without_negative_zeros);
                Tree::Node(kind, elements.collect())
            }
            leaf => leaf,
        }
    }

    /// Whether both are the same, except for the number of digits of doubles: Redis 7.0 writes 17,
    /// 7.2 as few as necessary.
    pub fn same_numbers(&self, theirs: &Tree) -> bool {
        match (self, theirs) {
            (Tree::Leaf(a, ours), Tree::Leaf(b, theirs)) => {
                a == b && (ours == theirs || same_double(ours, theirs))
            }
            (Tree::Node(a, ours), Tree::Node(b, theirs)) => {
                a == b
                    && ours.len() == theirs.len()
                    && ours.iter().zip(theirs).all(|(a, b)| a.same_numbers(b))
            }
            _ => false,
        }
    }
}

/// Whether a text has more decimals than the four of a distance.
fn is_coordinate(text: &[u8]) -> bool {
    let point = text.iter().position(|byte| *byte == b'.');
    point.is_some_and(|point| text.len() - point > 1 + 4)
}

fn same_double(ours: &[u8], theirs: &[u8]) -> bool {
    let number = |text| std::str::from_utf8(text).ok()?.parse::<f64>().ok();
    let digits = theirs.iter().filter(|b| b.is_ascii_digit()).count();
    // Redis 7.0 leaves zeros at the end out.
    let long = digits >= 13 || theirs.contains(&b'e');
    long && number(ours).is_some() && number(ours) == number(theirs)
}
