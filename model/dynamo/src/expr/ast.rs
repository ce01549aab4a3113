//! Parsed expressions.

use super::path::DocumentPath;
use crate::value::DynamoValue;

/// An operand of a condition.
#[derive(Clone, PartialEq, Debug)]
pub enum Operand {
    /// An attribute, or a part of one.
    Path(DocumentPath),
    /// A `:placeholder`.
    Value(DynamoValue),
    /// `size(path)`.
    Size(DocumentPath),
}

/// The operator of a comparison. See [`symbol`](Self::symbol).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "named as in `std::cmp`")]
pub enum Comparator {
    Eq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
}

impl Comparator {
    /// The comparator that says the same when the operands change places.
    pub fn turned(self) -> Comparator {
        match self {
            Comparator::Lt => Comparator::Gt,
            Comparator::Le => Comparator::Ge,
            Comparator::Gt => Comparator::Lt,
            Comparator::Ge => Comparator::Le,
            same => same,
        }
    }

    /// As it is written.
    pub fn symbol(self) -> &'static str {
        match self {
            Comparator::Eq => "=",
            Comparator::Ne => "<>",
            Comparator::Lt => "<",
            Comparator::Le => "<=",
            Comparator::Gt => ">",
            Comparator::Ge => ">=",
        }
    }
}

/// A condition, filter or key condition.
#[derive(Clone, PartialEq, Debug)]
pub enum Condition {
    /// `a = b` and the like.
    Compare(Comparator, Operand, Operand),
    /// `a BETWEEN low AND high`.
    Between(Operand, Operand, Operand),
    /// `a IN (b, c)`.
    In(Operand, Vec<Operand>),
    /// `attribute_exists(path)`.
    Exists(DocumentPath),
    /// `attribute_not_exists(path)`.
    NotExists(DocumentPath),
    /// `attribute_type(a, :type)`; the type's name.
    Type(Operand, String),
    /// `begins_with(a, b)`.
    BeginsWith(Operand, Operand),
    /// `contains(a, b)`.
    Contains(Operand, Operand),
    /// Both.
    And(Box<Condition>, Box<Condition>),
    /// Either.
    Or(Box<Condition>, Box<Condition>),
    /// The opposite.
    Not(Box<Condition>),
}

impl Condition {
    /// Calls `see` with the path of each operand.
    pub fn paths<'a>(&'a self, see: &mut dyn FnMut(&'a DocumentPath)) {
        let mut operands = |all: &[&'a Operand]| {
            for operand in all {
                if let Operand::Path(path) | Operand::Size(path) = operand {
                    see(path);
                }
            }
        };
        match self {
            Condition::Compare(_, a, b)
            | Condition::BeginsWith(a, b)
            | Condition::Contains(a, b) => operands(&[a, b]),
            Condition::Between(a, low, high) => operands(&[a, low, high]),
            Condition::In(a, list) => {
                operands(&[a]);
                list.iter().for_each(|b| operands(&[b]));
            }
            Condition::Type(a, _) => operands(&[a]),
            Condition::Exists(path) | Condition::NotExists(path) => see(path),
            Condition::And(a, b) | Condition::Or(a, b) => {
                a.paths(see);
                b.paths(see);
            }
            Condition::Not(a) => a.paths(see),
        }
    }
}

/// The right-hand side of a `SET` action.
#[derive(Clone, PartialEq, Debug)]
pub enum SetOperand {
    /// An attribute, or a part of one.
    Path(DocumentPath),
    /// A `:placeholder`.
    Value(DynamoValue),
    /// `if_not_exists(path, otherwise)`.
    IfNotExists(DocumentPath, Box<SetOperand>),
    /// `list_append(a, b)`.
    ListAppend(Box<SetOperand>, Box<SetOperand>),
    /// `a + b`.
    Plus(Box<SetOperand>, Box<SetOperand>),
    /// `a - b`.
    Minus(Box<SetOperand>, Box<SetOperand>),
}

/// An update. All right-hand sides see the item as it was.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ParsedUpdate {
    /// `SET path = operand`.
    pub set: Vec<(DocumentPath, SetOperand)>,
    /// `REMOVE path`.
    pub remove: Vec<DocumentPath>,
    /// `ADD path :value`: numbers and sets.
    pub add: Vec<(DocumentPath, DynamoValue)>,
    /// `DELETE path :value`: sets.
    pub delete: Vec<(DocumentPath, DynamoValue)>,
}

impl ParsedUpdate {
    /// Whether it adds anything to an item, rather than only removing.
    pub fn gives(&self) -> bool {
        !self.set.is_empty() || !self.add.is_empty()
    }

    /// All paths that it changes.
    pub fn targets(&self) -> impl Iterator<Item = &DocumentPath> {
        let set = self.set.iter().map(|(path, _)| path);
        let add = self.add.iter().map(|(path, _)| path);
        let delete = self.delete.iter().map(|(path, _)| path);
        set.chain(&self.remove).chain(add).chain(delete)
    }
}
