# The resources of KeyedConsumer, for an existing function and stream.
# Generated from the construct by tests/stacks/snippet.py. See docs/guides/cdk.md.
AWSTemplateFormatVersion: '2010-09-09'
Description: A Kinesis event source mapping for a function that uses KeyedBatchProcessor
Parameters:
  FunctionName:
    Type: String
    Description: Set FAILURE_POLICY=park on this function, and set PARKING_TABLE and PARKING_CONSUMER
      to this stack's outputs
  FunctionRoleName:
    Type: String
  StreamArn:
    Type: String
  StreamKeyArn:
    Type: String
    Default: ''
    Description: The ARN of the stream's customer managed KMS key, if it has one
  Consumer:
    Type: String
    AllowedPattern: '[A-Za-z0-9._-]{1,100}'
    Description: The name of this mapping in the parking lot
Conditions:
  HasStreamKey:
    Fn::Not:
    - Fn::Equals:
      - Ref: StreamKeyArn
      - ''
Resources:
  Grants:
    Type: AWS::IAM::Policy
    Properties:
      PolicyDocument:
        Statement:
        - Action: sqs:SendMessage
          Effect: Allow
          Resource:
            Fn::GetAtt:
            - OnFailure
            - Arn
        - Action:
          - kinesis:DescribeStream
          - kinesis:DescribeStreamSummary
          - kinesis:GetRecords
          - kinesis:GetShardIterator
          - kinesis:ListShards
          - kinesis:ListStreams
          Effect: Allow
          Resource:
            Ref: StreamArn
        - Action:
          - dynamodb:BatchGetItem
          - dynamodb:DeleteItem
          - dynamodb:GetItem
          - dynamodb:PutItem
          - dynamodb:Query
          - dynamodb:UpdateItem
          Effect: Allow
          Resource:
            Fn::GetAtt:
            - LotTable
            - Arn
        - Fn::If:
          - HasStreamKey
          - Action: kms:Decrypt
            Effect: Allow
            Resource:
              Ref: StreamKeyArn
          - Ref: AWS::NoValue
        Version: '2012-10-17'
      PolicyName:
        Fn::Sub: ${AWS::StackName}-${AWS::Region}
      Roles:
      - Ref: FunctionRoleName
  RedriveOnce:
    Type: AWS::Lambda::EventInvokeConfig
    Properties:
      FunctionName:
        Ref: FunctionName
      MaximumEventAgeInSeconds: 60
      MaximumRetryAttempts: 0
      Qualifier: $LATEST
  LotTable:
    Type: AWS::DynamoDB::Table
    Properties:
      AttributeDefinitions:
      - AttributeName: pk
        AttributeType: S
      - AttributeName: sk
        AttributeType: S
      BillingMode: PAY_PER_REQUEST
      DeletionProtectionEnabled: true
      KeySchema:
      - AttributeName: pk
        KeyType: HASH
      - AttributeName: sk
        KeyType: RANGE
      PointInTimeRecoverySpecification:
        PointInTimeRecoveryEnabled: true
      SSESpecification:
        SSEEnabled: true
    UpdateReplacePolicy: Retain
    DeletionPolicy: Retain
  OnFailure:
    Type: AWS::SQS::Queue
    Properties:
      MessageRetentionPeriod: 1209600
      SqsManagedSseEnabled: true
    UpdateReplacePolicy: Retain
    DeletionPolicy: Retain
  OnFailurePolicy:
    Type: AWS::SQS::QueuePolicy
    Properties:
      PolicyDocument:
        Statement:
        - Action: sqs:*
          Condition:
            Bool:
              aws:SecureTransport: 'false'
          Effect: Deny
          Principal:
            AWS: '*'
          Resource:
            Fn::GetAtt:
            - OnFailure
            - Arn
        Version: '2012-10-17'
      Queues:
      - Ref: OnFailure
  Mapping:
    Type: AWS::Lambda::EventSourceMapping
    Properties:
      BatchSize: 100
      BisectBatchOnFunctionError: true
      DestinationConfig:
        OnFailure:
          Destination:
            Fn::GetAtt:
            - OnFailure
            - Arn
      EventSourceArn:
        Ref: StreamArn
      FunctionName:
        Ref: FunctionName
      FunctionResponseTypes:
      - ReportBatchItemFailures
      MaximumBatchingWindowInSeconds: 0
      MaximumRecordAgeInSeconds: -1
      MaximumRetryAttempts: 2000
      MetricsConfig:
        Metrics:
        - EventCount
      ParallelizationFactor: 1
      StartingPosition: TRIM_HORIZON
    DependsOn:
    - Grants
  Redrive:
    Type: AWS::Events::Rule
    Properties:
      Description:
        Fn::Sub: Redrives the parked keys of ${Consumer}
      ScheduleExpression: rate(1 minute)
      State: ENABLED
      Targets:
      - Arn:
          Fn::Sub: arn:${AWS::Partition}:lambda:${AWS::Region}:${AWS::AccountId}:function:${FunctionName}
        Id: Target0
        InputTransformer:
          InputPathsMap:
            id: $.id
          InputTemplate:
            Fn::Join:
            - ''
            - - '{"Records":[{"eventSource":"aws:kinesis","eventVersion":"1.0","eventName":"aws:kinesis:record","eventID":"shardId-000000000000:<id>","awsRegion":"'
              - Ref: AWS::Region
              - '","invokeIdentityArn":"'
              - Fn::Sub: arn:${AWS::Partition}:iam::${AWS::AccountId}:role/${FunctionRoleName}
              - Fn::Sub: '","eventSourceARN":"${StreamArn}","kinesis":{"kinesisSchemaVersion":"1.0","partitionKey":"shardlane-redrive","sequenceNumber":"0","data":"e30=","approximateArrivalTimestamp":0},"shardlane":{"redrive":{"keys":"due"}}}]}'
        RetryPolicy:
          MaximumEventAgeInSeconds: 60
          MaximumRetryAttempts: 0
  RedriveMayInvoke:
    Type: AWS::Lambda::Permission
    Properties:
      Action: lambda:InvokeFunction
      FunctionName:
        Fn::Sub: arn:${AWS::Partition}:lambda:${AWS::Region}:${AWS::AccountId}:function:${FunctionName}
      Principal: events.amazonaws.com
      SourceArn:
        Fn::GetAtt:
        - Redrive
        - Arn
  Alarmsfailed:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: Batches failed in 3 of the last 5 minutes. A shard is blocked while
          Lambda retries its batch. Run `shardlane stuck` to find the cause.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-failed
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 3
      Dimensions:
      - Name: EventSourceMappingUUID
        Value:
          Ref: Mapping
      EvaluationPeriods: 5
      MetricName: FailedInvokeEventCount
      Namespace: AWS/Lambda
      Period: 60
      Statistic: Sum
      Threshold: 0
      TreatMissingData: notBreaching
  Alarmsthrottled:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: The function was throttled in 3 of the last 5 minutes. Check its reserved
          concurrency and the account''s concurrency quota.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-throttled
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 3
      Dimensions:
      - Name: FunctionName
        Value:
          Ref: FunctionName
      EvaluationPeriods: 5
      MetricName: Throttles
      Namespace: AWS/Lambda
      Period: 60
      Statistic: Sum
      Threshold: 0
      TreatMissingData: notBreaching
  Alarmsdropped:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: Lambda discarded records without sending them to the on-failure destination.
          Check the destination''s policy and the function''s role.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-dropped
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 1
      Dimensions:
      - Name: EventSourceMappingUUID
        Value:
          Ref: Mapping
      EvaluationPeriods: 1
      MetricName: DroppedEventCount
      Namespace: AWS/Lambda
      Period: 60
      Statistic: Sum
      Threshold: 0
      TreatMissingData: notBreaching
  Alarmsonfailure:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: Lambda discarded records at the retry or age limit, and later records
          with the same keys can overtake them. Redrive them from the on-failure destination before
          they expire.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-on-failure
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 1
      Dimensions:
      - Name: EventSourceMappingUUID
        Value:
          Ref: Mapping
      EvaluationPeriods: 1
      MetricName: OnFailureDestinationDeliveredEventCount
      Namespace: AWS/Lambda
      Period: 60
      Statistic: Sum
      Threshold: 0
      TreatMissingData: notBreaching
  Alarmsdestination:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: Lambda could not write to the on-failure destination, so only the function''s
          log identifies the discarded records. Check the destination and the function''s role.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-destination
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 1
      Dimensions:
      - Name: FunctionName
        Value:
          Ref: FunctionName
      EvaluationPeriods: 1
      MetricName: DestinationDeliveryFailures
      Namespace: AWS/Lambda
      Period: 60
      Statistic: Sum
      Threshold: 0
      TreatMissingData: notBreaching
  Alarmsiteratorage:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: Processing is more than 60 seconds behind the stream. Records are lost
          if the delay reaches the retention period.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-iterator-age
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 3
      Dimensions:
      - Name: FunctionName
        Value:
          Ref: FunctionName
      EvaluationPeriods: 5
      MetricName: IteratorAge
      Namespace: AWS/Lambda
      Period: 60
      Statistic: Maximum
      Threshold: 60000
      TreatMissingData: notBreaching
  Alarmslosing:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: Processing is more than 12 hours behind the stream, which is half of
          the retention period. Increase the retention period now, then find the cause.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-losing
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 3
      Dimensions:
      - Name: FunctionName
        Value:
          Ref: FunctionName
      EvaluationPeriods: 5
      MetricName: IteratorAge
      Namespace: AWS/Lambda
      Period: 60
      Statistic: Maximum
      Threshold: 43200000
      TreatMissingData: notBreaching
  Alarmsparked:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: The number of parked keys is 100 or more. Run `shardlane parked` to
          see the errors, and check for a recent producer or handler release.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-parked
      ComparisonOperator: GreaterThanOrEqualToThreshold
      DatapointsToAlarm: 1
      Dimensions:
      - Name: consumer
        Value:
          Ref: Consumer
      - Name: function
        Value:
          Ref: FunctionName
      EvaluationPeriods: 1
      MetricName: ParkedKeys
      Namespace: Shardlane
      Period: 60
      Statistic: Maximum
      Threshold: 100
      TreatMissingData: ignore
  Alarmsparkedage:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: A key has been parked for more than 3600 seconds. Run `shardlane parked`
          to see the error, fix the handler or the record, then redrive.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-parked-age
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 1
      Dimensions:
      - Name: consumer
        Value:
          Ref: Consumer
      - Name: function
        Value:
          Ref: FunctionName
      EvaluationPeriods: 1
      MetricName: OldestParkedKeyAge
      Namespace: Shardlane
      Period: 60
      Statistic: Maximum
      Threshold: 3600
      TreatMissingData: ignore
  Alarmsresting:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: A parked key has been failing for 24 hours and is now retried only
          once a day. Run `shardlane parked` to see the error, fix the handler or the record, then
          redrive.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-resting
      ComparisonOperator: GreaterThanThreshold
      DatapointsToAlarm: 1
      Dimensions:
      - Name: consumer
        Value:
          Ref: Consumer
      - Name: function
        Value:
          Ref: FunctionName
      EvaluationPeriods: 1
      MetricName: RestingKeys
      Namespace: Shardlane
      Period: 60
      Statistic: Maximum
      Threshold: 0
      TreatMissingData: ignore
  Alarmsdead:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription:
        Fn::Sub: '${Consumer}: The event source mapping has not polled the stream for 5 minutes. Check
          that it exists, is enabled and has permission to read the stream.'
      AlarmName:
        Fn::Sub: ${AWS::StackName}-${Consumer}-dead
      ComparisonOperator: LessThanThreshold
      DatapointsToAlarm: 5
      Dimensions:
      - Name: EventSourceMappingUUID
        Value:
          Ref: Mapping
      EvaluationPeriods: 5
      MetricName: PolledEventCount
      Namespace: AWS/Lambda
      Period: 60
      Statistic: SampleCount
      Threshold: 1
      TreatMissingData: breaching
Outputs:
  ParkingTable:
    Value:
      Ref: LotTable
  ParkingConsumer:
    Value:
      Ref: Consumer
  OnFailureQueueUrl:
    Value:
      Ref: OnFailure
  MappingId:
    Value:
      Ref: Mapping
