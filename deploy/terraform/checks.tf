# Warnings that plan and apply print. They do not stop either command.

locals {
  # Terraform has no recursion. An $or below the second level counts as an unsupported field.
  patterns     = [for each in var.filters : jsondecode(each)]
  alternatives = flatten([for each in local.patterns : try(each["$or"], [])])
  innermost    = flatten([for each in local.alternatives : try(each["$or"], [])])
  filter_fields = setunion(
    setsubtract(flatten([for each in concat(local.patterns, local.alternatives) : try(keys(each), [])]), ["$or"]),
    flatten([for each in local.innermost : try(keys(each), [])]),
  )
  unsupported_fields = sort(setsubtract(local.filter_fields, ["data"]))

  hang_s = 2 * coalesce(var.function.timeout, 0)
}

check "paused" {
  assert {
    condition     = !var.paused || contains(var.acknowledged_warnings, "paused")
    error_message = "The consumer is paused: its mapping and its redrives are disabled. ${local.pause_limit} Resume before then, and earlier if the consumer was already behind. The paused alarm fires after ${local.pause_window}."
  }
}

check "paused_at_latest" {
  assert {
    condition     = !var.paused || aws_lambda_event_source_mapping.this.starting_position != "LATEST" || contains(var.acknowledged_warnings, "paused-at-latest")
    error_message = "The paused mapping starts at LATEST. A shard from which it has not yet processed a record has no position to keep, so Lambda can skip the records that arrive there during the pause. Pause it only if every shard has delivered a record, or if those records are not needed."
  }
}

check "few_retries" {
  assert {
    condition     = !local.parks || local.retries == -1 || local.retries >= 250 || contains(var.acknowledged_warnings, "few-retries")
    error_message = "retry_attempts is ${local.retries}, so Lambda can discard records in a short outage. Use at least 250, which last about an hour in the local simulation. AWS does not document the delay between retries, so they can run out sooner."
  }
}

check "short_record_age" {
  assert {
    condition     = local.age_s == -1 || local.age_s > local.hang_s || contains(var.acknowledged_warnings, "short-record-age")
    error_message = "max_record_age_s is ${local.age_s}. A record that hangs costs 2 Lambda timeouts, so Lambda can discard its batch, including healthy records, before the failure policy applies. Use well over ${local.hang_s}, or shorten the function's timeout."
  }
}

check "unsupported_filter" {
  assert {
    condition     = length(local.unsupported_fields) == 0 || contains(var.acknowledged_warnings, "unsupported-filter")
    error_message = "A filter pattern refers to ${join(", ", local.unsupported_fields)}. Lambda supports Kinesis filters only on `data`, so a pattern on another field can discard every record, and no alarm reports it. Put the fields of the payload under `data`, as in {\"data\": {\"type\": [\"order\"]}}, or filter in the handler."
  }
}

check "data_filter" {
  assert {
    condition     = !contains(local.filter_fields, "data") || contains(var.acknowledged_warnings, "data-filter")
    error_message = "A filter pattern on `data` discards every record that is not JSON, including compressed records, malformed records and, without enhanced fan-out, KPL aggregates. They are not parked, and no alarm reports them. If your producers send only plain JSON, add data-filter to acknowledged_warnings. Otherwise, filter in the handler."
  }
}

check "small_function" {
  assert {
    condition     = contains(var.acknowledged_warnings, "small-function") || try(var.function.timeout * var.function.memory_size >= 30 * 128, true)
    error_message = "The function's timeout multiplied by its memory_size is below 3840, which is 30 seconds at 128 MB. After a timeout, Lambda initializes the function again within the next invocation's timeout, so one slow call can make every later invocation time out. Raise either setting."
  }
}

check "no_alarm_actions" {
  assert {
    condition     = contains(var.acknowledged_warnings, "no-alarm-actions") || try(length(var.alarm_topic_arns) > 0, false)
    error_message = "The alarms notify nobody. Set alarm_topic_arns. If you monitor their state in another way, add no-alarm-actions to acknowledged_warnings."
  }
}
