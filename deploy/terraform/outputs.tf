output "environment" {
  description = "The environment variables that the function needs."
  value = merge({
    FAILURE_POLICY     = var.policy
    PARKING_TABLE      = aws_dynamodb_table.parking.name
    PARKING_CONSUMER   = var.consumer
    REDRIVE_BATCH_SIZE = tostring(var.batch_size)
  }, var.max_parked_keys == null ? {} : { MAX_PARKED_KEYS = tostring(var.max_parked_keys) })
}

output "mapping_uuid" {
  description = "The UUID of the event source mapping."
  value       = aws_lambda_event_source_mapping.this.uuid
}

output "on_failure_queue_url" {
  description = "The queue that receives a message for each batch that Lambda discards."
  value       = aws_sqs_queue.on_failure.url
}
