//! The expressions of `APPLY` and `FILTER`. An operation on a missing value gives a null, and a comparison with one is false.

use super::functions::{self, ApplyFunction};
use crate::args::{Result, float, quoted};
use crate::guard;
use crate::tokenizer::{unescape, word_bytes};
use crate::value::{ResultRow, ResultValue};
use bytes::Bytes;
use std::cmp::Ordering;

/// The name of a document's key.
pub(crate) const KEY: &[u8] = b"__key";

/// Operators and parentheses of one expression. This bounds the depth of its tree, and so the stack.
const PARTS_MAX: usize = 300;

/// By how tightly they bind. A longer one stands before its beginning.
const OPERATORS: [&[&str]; 6] = [
    &["||"],
    &["&&"],
    &["==", "!=", "<=", ">=", "<", ">"],
    &["+", "-"],
    &["*", "/", "%"],
    &["^"],
];

#[derive(Debug)]
pub(crate) enum Expression {
    Constant(ResultValue),
    Name(Bytes),
    Not(Box<Expression>),
    Binary(&'static str, Box<[Expression; 2]>),
    Call(&'static ApplyFunction, Vec<Expression>),
}

struct ExpressionParser<'a> {
    whole: &'a [u8],
    rest: &'a [u8],
    parts: usize,
}

impl Expression {
    pub fn parse(text: &[u8]) -> Result<Expression> {
        guard::read(text.len());
        guard::allocate(text.len());
        let mut parser = ExpressionParser {
            whole: text,
            rest: text,
            parts: 0,
        };
        let expression = parser.binary(0)?;
        if !parser.rest.trim_ascii().is_empty() {
            return Err(parser.error("it should end here"));
        }
        Ok(expression)
    }

    /// The names that it reads.
    pub fn names(&self) -> Vec<&Bytes> {
        match self {
            Self::Constant(_) => Vec::new(),
            Self::Name(name) => vec![name],
            Self::Not(inner) => inner.names(),
            Self::Binary(_, sides) => sides.iter().flat_map(Self::names).collect(),
            Self::Call(_, arguments) => arguments.iter().flat_map(Self::names).collect(),
        }
    }

    pub fn evaluate(&self, row: &ResultRow) -> Result<ResultValue> {
        guard::spend(1);
        match self {
            Expression::Constant(value) => Ok(value.clone()),
            Expression::Name(name) => Ok(row.value(name).clone()),
            Expression::Not(inner) => Ok((!inner.evaluate(row)?.is_true()).into()),
            Expression::Call(function, arguments) => {
                let values = arguments.iter().map(|it| it.evaluate(row));
                function.call(&values.collect::<Result<Vec<_>>>()?)
            }
            Expression::Binary(operator, sides) => {
                let (left, right) = (sides[0].evaluate(row)?, || sides[1].evaluate(row));
                match *operator {
                    "||" => Ok((left.is_true() || right()?.is_true()).into()),
                    "&&" => Ok((left.is_true() && right()?.is_true()).into()),
                    operator => operate(operator, &left, &right()?),
                }
            }
        }
    }
}

fn operate(operator: &str, left: &ResultValue, right: &ResultValue) -> Result<ResultValue> {
    let order = || match (left, right) {
        (ResultValue::Null, ResultValue::Null) => Some(Ordering::Equal),
        (ResultValue::Null, _) | (_, ResultValue::Null) => None,
        (ResultValue::Number(_), _) | (_, ResultValue::Number(_)) => {
            left.number()?.partial_cmp(&right.number()?)
        }
        _ => Some(left.cmp(right)),
    };
    let compute = |operation: fn(f64, f64) -> f64| match (left, right) {
        (ResultValue::Null, _) | (_, ResultValue::Null) => Ok(ResultValue::Null),
        _ => Ok(operation(functions::number(left)?, functions::number(right)?).into()),
    };
    let holds = |test: fn(Ordering) -> bool| Ok(order().is_some_and(test).into());
    match operator {
        "==" => holds(Ordering::is_eq),
        "!=" => Ok((order() != Some(Ordering::Equal)).into()),
        "<=" => holds(Ordering::is_le),
        ">=" => holds(Ordering::is_ge),
        "<" => holds(Ordering::is_lt),
        ">" => holds(Ordering::is_gt),
        "+" => compute(|a, b| a + b),
        "-" => compute(|a, b| a - b),
        "*" => compute(|a, b| a * b),
        "/" => compute(|a, b| a / b),
        "%" => compute(|a, b| a % b),
        _ => compute(f64::powf),
    }
}

impl<'a> ExpressionParser<'a> {
    fn error(&self, why: &str) -> String {
        let (offset, whole) = (self.whole.len() - self.rest.len(), quoted(self.whole));
        format!("Syntax error at offset {offset}: {why}, in the expression {whole}")
    }

    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let rest = self.rest.strip_prefix(token.as_bytes());
        rest.map(|rest| self.rest = rest).is_some()
    }

    fn bytes(&mut self, count: usize) -> &'a [u8] {
        self.rest.split_off(..count).expect("they were counted")
    }

    /// An expression whose operators bind at least as tightly as `level`.
    fn binary(&mut self, level: usize) -> Result<Expression> {
        let mut left = self.unary()?;
        loop {
            let levels = OPERATORS.iter().enumerate().skip(level);
            let mut operators =
                levels.flat_map(|(level, all)| all.iter().map(move |it| (level, *it)));
            let Some((level, operator)) = operators.find(|(_, it)| self.take(it)) else {
                return Ok(left);
            };
            let right = self.binary(level + usize::from(operator != "^"))?;
            left = Expression::Binary(operator, [left, right].into());
        }
    }

    fn unary(&mut self) -> Result<Expression> {
        guard::allocate(4 * size_of::<Expression>());
        self.parts += 1;
        if self.parts > PARTS_MAX {
            return Err(self.error("it has too many parts"));
        }
        if self.take("!") {
            return Ok(Expression::Not(self.unary()?.into()));
        }
        if let Some(sign) = ["-", "+"].into_iter().find(|it| self.take(it)) {
            let zero = Expression::Constant(0.0.into());
            return Ok(Expression::Binary(sign, [zero, self.unary()?].into()));
        }
        if self.take("(") {
            let inner = self.binary(0)?;
            let closed = self.take(")").then_some(inner);
            return closed.ok_or_else(|| self.error(") is missing"));
        }
        let is_name = self.take("@");
        match (self.rest, word_bytes(self.rest)) {
            (_, bytes @ 1..) if is_name => Ok(Expression::Name(unescape(self.bytes(bytes)).into())),
            _ if is_name => Err(self.error("a name is missing")),
            ([quote @ (b'"' | b'\''), ..], _) => self.text(*quote),
            ([b'0'..=b'9' | b'.', ..], _) => {
                let is_part = |(at, byte): &(usize, &u8)| {
                    byte.is_ascii_digit()
                        || b".eE".contains(byte)
                        || b"+-".contains(byte) && b"eE".contains(&self.rest[at - 1])
                };
                let digits = self.bytes(self.rest.iter().enumerate().take_while(is_part).count());
                let number = float(digits).ok_or_else(|| self.error("that is no number"))?;
                Ok(Expression::Constant(number.into()))
            }
            (_, 0) => Err(self.error("a value is missing")),
            (_, bytes) => match &self.bytes(bytes).to_ascii_lowercase()[..] {
                b"null" => Ok(Expression::Constant(ResultValue::Null)),
                b"inf" => Ok(Expression::Constant(ResultValue::Number(f64::INFINITY))),
                name => self.call(name),
            },
        }
    }

    fn text(&mut self, quote: u8) -> Result<Expression> {
        let (mut at, missing) = (1, || self.error("a quote is missing"));
        while *self.rest.get(at).ok_or_else(missing)? != quote {
            at += 1 + usize::from(self.rest[at] == b'\\');
        }
        let text = unescape(&self.bytes(at + 1)[1..at]);
        Ok(Expression::Constant(ResultValue::Text(text.into())))
    }

    fn call(&mut self, name: &[u8]) -> Result<Expression> {
        let function = functions::find(name)
            .filter(|_| self.take("("))
            .ok_or_else(|| self.error(&format!("Unknown function or symbol {}", quoted(name))))?;
        let mut arguments = Vec::new();
        while !self.take(")") {
            if !arguments.is_empty() && !self.take(",") {
                return Err(self.error(") is missing"));
            }
            arguments.push(self.binary(0)?);
        }
        if !function.arity.contains(&arguments.len()) {
            let why = format!("{} has the wrong number of arguments", quoted(name));
            return Err(self.error(&why));
        }
        Ok(Expression::Call(function, arguments))
    }
}
