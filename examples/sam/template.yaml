# A function that consumes an existing stream. See docs/guides/sam-and-terraform.md.
AWSTemplateFormatVersion: '2010-09-09'
Transform: AWS::Serverless-2016-10-31
Description: Bills each customer's orders in sequence

Parameters:
  StreamArn:
    Type: String
    AllowedPattern: 'arn:[a-z-]+:kinesis:[a-z0-9-]+:\d{12}:stream/[\w.-]+'
    ConstraintDescription: must be the ARN of a Kinesis data stream
  StreamKeyArn:
    Type: String
    Default: ''
    Description: The ARN of the stream's customer managed KMS key, if it has one
  AlarmEmail:
    Type: String
    Default: ''
    Description: An address to subscribe to the alarm topic
  EnhancedFanOut:
    Type: String
    Default: 'false'
    AllowedValues: ['true', 'false']
    Description: Changing this replaces the mapping, which restarts at StartingPosition
  BatchSize:
    Type: Number
    Default: 100
    MinValue: 1
    MaxValue: 10000
  MaxParkedKeys:
    Type: String
    Default: ''
    AllowedPattern: '([1-9][0-9]*)?'
    ConstraintDescription: must be empty or an integer of at least 1
    Description: Limits the number of parked keys. At the limit, a failing record of another key
      blocks its shard, and Lambda discards it when the mapping's retries run out.
  ParkedKeysThreshold:
    Type: Number
    Default: 100
    MinValue: 1
    Description: The number of parked keys at which an alarm fires. Do not exceed MaxParkedKeys.
  StartingPosition:
    Type: String
    Default: TRIM_HORIZON
    AllowedValues: [TRIM_HORIZON, LATEST, AT_TIMESTAMP]
  StartingPositionTimestamp:
    Type: Number
    Default: 0
    MaxValue: 99999999999
    ConstraintDescription: must be in Unix seconds, not milliseconds
    Description: The start time for AT_TIMESTAMP, in Unix seconds
  FilterPattern:
    Type: String
    Default: ''
    Description: An event filter. A pattern on data also discards every record that is not JSON.
  Paused:
    Type: String
    Default: 'false'
    AllowedValues: ['true', 'false']
    Description: Stops the mapping and the redrives. Records expire after the retention period.

Conditions:
  HasEmail: !Not [!Equals [!Ref AlarmEmail, '']]
  FanOut: !Equals [!Ref EnhancedFanOut, 'true']

Resources:
  Shardlane:
    Type: AWS::Serverless::LayerVersion
    Properties:
      ContentUri: out/layer

  Billing:
    Type: AWS::Serverless::Function
    Properties:
      CodeUri: ../existing_stream/function
      Handler: billing.lambda_handler
      Runtime: python3.13
      Architectures: [arm64]
      MemorySize: 256
      Timeout: 30
      Layers: [!Ref Shardlane]
      LoggingConfig: {LogGroup: !Ref Logs}
      Environment:
        Variables:
          FAILURE_POLICY: park
          PARKING_TABLE: !Ref ParkingTable
          PARKING_CONSUMER: billing
          REDRIVE_BATCH_SIZE: !Ref BatchSize
          MAX_PARKED_KEYS: !Ref MaxParkedKeys
          LATENCY_METRIC: 'true'

  Logs:
    Type: AWS::Logs::LogGroup
    Properties:
      RetentionInDays: 30

  # The table is outside the nested stack, so the function has its name before the mapping starts.
  ParkingTable:
    Type: AWS::DynamoDB::Table
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      AttributeDefinitions:
        - {AttributeName: pk, AttributeType: S}
        - {AttributeName: sk, AttributeType: S}
      KeySchema:
        - {AttributeName: pk, KeyType: HASH}
        - {AttributeName: sk, KeyType: RANGE}
      BillingMode: PAY_PER_REQUEST
      DeletionProtectionEnabled: true
      PointInTimeRecoverySpecification: {PointInTimeRecoveryEnabled: true}
      SSESpecification: {SSEEnabled: true}

  StreamConsumer:
    Type: AWS::Kinesis::StreamConsumer
    Condition: FanOut
    Properties:
      StreamARN: !Ref StreamArn
      ConsumerName: !Ref AWS::StackName

  AlarmTopic:
    Type: AWS::SNS::Topic

  AlarmSubscription:
    Type: AWS::SNS::Subscription
    Condition: HasEmail
    Properties:
      TopicArn: !Ref AlarmTopic
      Protocol: email
      Endpoint: !Ref AlarmEmail

  Consumer:
    Type: AWS::CloudFormation::Stack
    Properties:
      TemplateURL: ../../docs/snippet/keyed-consumer.yaml
      Parameters:
        FunctionName: !Ref Billing
        FunctionRoleName: !Ref BillingRole  # SAM generates this role.
        Consumer: billing
        ParkingTableName: !Ref ParkingTable
        StreamArn: !Ref StreamArn
        StreamKeyArn: !Ref StreamKeyArn
        StreamConsumerArn: !If [FanOut, !Ref StreamConsumer, '']
        BatchSize: !Ref BatchSize
        StartingPosition: !Ref StartingPosition
        StartingPositionTimestamp: !Ref StartingPositionTimestamp
        FilterPattern1: !Ref FilterPattern
        Paused: !Ref Paused
        AlarmTopicArn: !Ref AlarmTopic
        ParkedKeysThreshold: !Ref ParkedKeysThreshold
        CreateDashboard: 'true'

Outputs:
  FunctionName:
    Value: !Ref Billing
  AlarmTopicArn:
    Value: !Ref AlarmTopic
  OnFailureQueueUrl:
    Value: !GetAtt Consumer.Outputs.OnFailureQueueUrl
