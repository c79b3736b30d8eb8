AWSTemplateFormatVersion: '2010-09-09'
Description: A Kinesis event source mapping for a function that uses KeyedBatchProcessor
Parameters:
  FunctionName:
    Type: String
    Description: A function with FAILURE_POLICY=park, PARKING_TABLE, PARKING_CONSUMER and
      REDRIVE_BATCH_SIZE in its environment
  FunctionAlias:
    Type: String
    Default: ''
    Description: The alias to invoke instead of $LATEST
  FunctionRoleName:
    Type: String
    Description: The function's execution role, which receives the permissions
  StreamArn:
    Type: String
  StreamConsumerArn:
    Type: String
    Default: ''
    Description: A registered consumer of the stream, for enhanced fan-out. Changing it replaces
      the mapping.
  StreamKeyArn:
    Type: String
    Default: ''
    Description: The ARN of the stream's customer managed KMS key, if it has one
  Consumer:
    Type: String
    AllowedPattern: '[A-Za-z0-9._-]{1,100}'
    Description: The function's PARKING_CONSUMER
  ParkingTableName:
    Type: String
    Default: ''
    Description: The function's PARKING_TABLE. If it is empty, this stack creates a table.
  MappingEnabled:
    Type: String
    Default: 'true'
    AllowedValues: ['true', 'false']
    Description: Use false until the function has its environment variables
  BatchSize:
    Type: Number
    Default: 100
    MinValue: 1
    MaxValue: 10000
    Description: Also set this as the function's REDRIVE_BATCH_SIZE
  MaximumBatchingWindowInSeconds: {Type: Number, Default: 0, MinValue: 0, MaxValue: 300}
  ParallelizationFactor: {Type: Number, Default: 1, MinValue: 1, MaxValue: 10}
  MaximumRetryAttempts: {Type: Number, Default: 2000, MinValue: 100, MaxValue: 10000}
  StartingPosition:
    Type: String
    Default: TRIM_HORIZON
    AllowedValues: [TRIM_HORIZON, LATEST, AT_TIMESTAMP]
    Description: CloudFormation cannot change this on an existing mapping
  StartingPositionTimestamp:
    Type: Number
    Default: 0
    Description: The start time for AT_TIMESTAMP, in Unix seconds
  AlarmTopicArn:
    Type: String
    Default: ''
    Description: The SNS topic to notify. If it is empty, the alarms notify nobody.
  LagWindowMinutes:
    Type: Number
    Default: 5
    MinValue: 3
    MaxValue: 1440
    Description: The window of the lag alarms. Use at least four function timeouts plus a minute.
  CreateDashboard:
    Type: String
    Default: 'false'
    AllowedValues: ['true', 'false']
Rules:
  TimestampIsGiven:
    RuleCondition: !Equals [!Ref StartingPosition, AT_TIMESTAMP]
    Assertions:
    - Assert: !Not [!Equals [!Ref StartingPositionTimestamp, '0']]
      AssertDescription: StartingPosition AT_TIMESTAMP requires StartingPositionTimestamp
Conditions:
  HasAlias: !Not [!Equals [!Ref FunctionAlias, '']]
  HasStreamKey: !Not [!Equals [!Ref StreamKeyArn, '']]
  HasTopic: !Not [!Equals [!Ref AlarmTopicArn, '']]
  HasDashboard: !Equals [!Ref CreateDashboard, 'true']
  CreatesTable: !Equals [!Ref ParkingTableName, '']
  AtTimestamp: !Equals [!Ref StartingPosition, AT_TIMESTAMP]
  FanOut: !Not [!Equals [!Ref StreamConsumerArn, '']]
  # Kinesis publishes its metrics only to the stream's account.
  HasFanOutMetrics: !And
  - !Condition FanOut
  - !Equals [!Select [4, !Split [':', !Ref StreamArn]], !Ref 'AWS::AccountId']
  HasReadMetrics: !Or [!Not [!Condition FanOut], !Condition HasFanOutMetrics]
Outputs:
  ParkingTable:
    Value: !If [CreatesTable, !Ref LotTable, !Ref ParkingTableName]
  ParkingConsumer:
    Value: !Ref Consumer
  OnFailureQueueUrl:
    Value: !Ref OnFailure
  MappingId:
    Value: !Ref Mapping
