//! Document paths: `a.b[3].c`.

use crate::value::{DynamoValue, Item};
use std::fmt;

/// A step into a document.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PathStep {
    /// Into a map.
    Name(String),
    /// Into a list.
    Index(usize),
}

/// A document path: the attribute's name and further steps.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DocumentPath {
    /// Name of a top-level attribute.
    pub attribute: String,
    /// Steps into its value.
    pub steps: Vec<PathStep>,
}

/// The kind of conflict between two paths.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathConflict {
    /// One is the beginning of the other, or both are the same.
    Overlap,
    /// One continues with a name where the other has an index.
    Conflict,
}

impl DocumentPath {
    /// An attribute as a whole.
    pub fn of(attribute: impl Into<String>) -> DocumentPath {
        DocumentPath {
            attribute: attribute.into(),
            steps: Vec::new(),
        }
    }

    /// The value that the path leads to.
    pub fn find<'a>(&self, item: &'a Item) -> Option<&'a DynamoValue> {
        let mut value = item.get(&self.attribute)?;
        for step in &self.steps {
            value = match (step, value) {
                (PathStep::Name(name), DynamoValue::M(map)) => map.get(name)?,
                (PathStep::Index(index), DynamoValue::L(list)) => list.get(*index)?,
                _ => return None,
            };
        }
        Some(value)
    }

    /// How the paths conflict; `None` if both may be in one update or projection.
    pub fn clash(&self, other: &DocumentPath) -> Option<PathConflict> {
        if self.attribute != other.attribute {
            return None;
        }
        for (a, b) in self.steps.iter().zip(&other.steps) {
            match (a, b) {
                _ if a == b => {}
                (PathStep::Name(_), PathStep::Index(_))
                | (PathStep::Index(_), PathStep::Name(_)) => return Some(PathConflict::Conflict),
                _ => return None,
            }
        }
        Some(PathConflict::Overlap)
    }
}

/// The form that errors show: `[a, b, [3]]`.
impl fmt::Display for DocumentPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}", self.attribute)?;
        for step in &self.steps {
            match step {
                PathStep::Name(name) => write!(f, ", {name}")?,
                PathStep::Index(index) => write!(f, ", [{index}]")?,
            }
        }
        f.write_str("]")
    }
}

/// The parts of `item` that `paths` lead to. Selected elements of a list keep their order, without gaps.
pub fn project(item: &Item, paths: &[DocumentPath]) -> Item {
    let mut tree = PathTree::default();
    for path in paths {
        let mut node = tree.child(PathStep::Name(path.attribute.clone()));
        for step in &path.steps {
            node = node.child(step.clone());
        }
        node.whole = true;
    }
    let kept = item.iter().filter_map(|(name, value)| {
        let node = tree.children.get(&PathStep::Name(name.clone()))?;
        Some((name.clone(), node.pick(value)?))
    });
    kept.collect()
}

#[derive(Default)]
struct PathTree {
    whole: bool,
    children: std::collections::BTreeMap<PathStep, PathTree>,
}

impl PathTree {
    fn child(&mut self, step: PathStep) -> &mut PathTree {
        self.children.entry(step).or_default()
    }

    /// `None` if nothing is there.
    fn pick(&self, value: &DynamoValue) -> Option<DynamoValue> {
        if self.whole {
            return Some(value.clone());
        }
        match value {
            DynamoValue::M(map) => {
                let kept = self.children.iter().filter_map(|(step, node)| match step {
                    PathStep::Name(name) => Some((name.clone(), node.pick(map.get(name)?)?)),
                    PathStep::Index(_) => None,
                });
                let kept: std::collections::BTreeMap<_, _> = kept.collect();
                (!kept.is_empty()).then_some(DynamoValue::M(kept))
            }
            DynamoValue::L(list) => {
                let kept = self.children.iter().filter_map(|(step, node)| match step {
                    PathStep::Index(index) => node.pick(list.get(*index)?),
                    PathStep::Name(_) => None,
                });
                let kept: Vec<_> = kept.collect();
                (!kept.is_empty()).then_some(DynamoValue::L(kept))
            }
            _ => None,
        }
    }
}
