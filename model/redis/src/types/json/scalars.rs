//! Changing numbers, booleans and strings: `JSON.NUMINCRBY`, `NUMMULTBY`, `NUMPOWBY`, `TOGGLE`, `STRAPPEND`.

use super::inspect::write_resp;
use super::parse_text::ParsedJson;
use super::update::{update, update_if};
use super::work_limit::JsonWorkBudget;
use super::{Json, path_at, wrong_type};
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::error::CommandError;
use crate::reply::{self, ReplyWriter};
use crate::types::data_type::TypeResult;

/// The operation that a command applies to a number and its argument.
#[derive(Clone, Copy)]
pub(crate) enum JsonArithmeticOp {
    Add,
    Multiply,
    Raise,
}

impl JsonArithmeticOp {
    /// Two integers of 64 bits give such an integer. Other numbers give a float.
    fn apply(self, left: &Json, right: &Json) -> TypeResult<Json> {
        if let (Some(left), Some(right)) = (left.as_i64(), right.as_i64()) {
            let result = match self {
                JsonArithmeticOp::Add => left.checked_add(right),
                JsonArithmeticOp::Multiply => left.checked_mul(right),
                JsonArithmeticOp::Raise => {
                    right.try_into().ok().and_then(|it| left.checked_pow(it))
                }
            };
            let result = result.ok_or(CommandError::Of("ERR numeric overflow"))?;
            return Ok(result.into());
        }
        let [left, right] = [left, right].map(|it| it.as_f64().unwrap_or(f64::NAN));
        let result = match self {
            JsonArithmeticOp::Add => left + right,
            JsonArithmeticOp::Multiply => left * right,
            JsonArithmeticOp::Raise => left.powf(right),
        };
        let result = result.is_finite().then(|| result.into());
        result.ok_or(CommandError::Of("ERR result is not a number"))
    }
}

/// `JSON.NUMINCRBY key path number` and its kin. RESP2 gets JSON text. RESP3 gets an array of numbers, whatever the path is.
pub(crate) fn calculate(call: &mut CommandCall, arithmetic: JsonArithmeticOp) -> CommandResult {
    let operand = ParsedJson::read(&JsonWorkBudget::of(call.txn), &call.args[3])?.json;
    let updated = update(call, |work, value| {
        if !value.is_number() {
            return Ok(None);
        }
        if !operand.is_number() {
            return Err(CommandError::Of("ERR bad input number"));
        }
        // This includes the digits in the reply.
        work.charge(8)?;
        *value = arithmetic.apply(value, &operand)?;
        Ok(Some(value.clone()))
    })?;
    if call.protocol == RespVersion::Resp2 && updated.path.is_legacy() {
        let last = updated.last(" or does not contains a number")?;
        return Ok(reply::bulk(last.to_string().as_bytes()));
    }
    let numbers = updated.answers.into_iter().map(Option::unwrap_or_default);
    if call.protocol == RespVersion::Resp2 {
        return Ok(reply::bulk(Json::from_iter(numbers).to_string().as_bytes()));
    }
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(numbers.len());
    for number in numbers {
        write_resp(&JsonWorkBudget::default(), &number, &mut reply)?;
    }
    Ok(reply.finish())
}

/// `JSON.TOGGLE key path`. JSONPath gives integers, and a legacy path gives JSON text.
pub(crate) fn toggle(call: &mut CommandCall) -> CommandResult {
    let updated = update(call, |_, value| {
        let Json::Bool(flag) = value else {
            return Ok(None);
        };
        *flag = !*flag;
        Ok(Some(*flag))
    })?;
    updated.reply(call.protocol, " or not a bool", |reply, flag| {
        if updated.path.is_legacy() {
            reply.bulk(flag.to_string().as_bytes())
        } else {
            reply.int((*flag).into())
        }
    })
}

/// `JSON.STRAPPEND key [path] string`: the new lengths, in bytes.
pub(crate) fn strappend(call: &mut CommandCall) -> CommandResult {
    call.at_most(4)?;
    let (typed, before) = call.args.split_last().ok_or(CommandError::Syntax)?;
    let addition = ParsedJson::read(&JsonWorkBudget::of(call.txn), typed)?;
    let append = |work: &JsonWorkBudget, value: &mut Json| {
        let Json::String(text) = value else {
            return Ok(None);
        };
        match addition.copy(work)? {
            Json::String(addition) => text.push_str(&addition),
            other => return Err(wrong_type("string", &other)),
        }
        Ok(Some(text.len() as i64))
    };
    let updated = update_if(call, path_at(before, 2), |_| true, append)?;
    updated.reply(call.protocol, " or not a string", |reply, length| {
        reply.int(*length)
    })
}
