AWSTemplateFormatVersion: '2010-09-09'
Description: A Kinesis event source mapping for a function that uses KeyedBatchProcessor
Parameters:
  FunctionName:
    Type: String
    Description: A function with FAILURE_POLICY=park, PARKING_TABLE, PARKING_CONSUMER and
      REDRIVE_BATCH_SIZE in its environment. On a large stream, also set MAX_PARKED_KEYS. At that
      limit, a failing record blocks its shard, and Lambda discards it when the mapping's retries
      run out.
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
  Paused:
    Type: String
    Default: 'false'
    AllowedValues: ['true', 'false']
    Description: Disables the mapping and the redrives, and keeps the position and the parked
      records. Unread records expire after the stream's retention period. With LATEST, a shard that
      has not yet delivered a record has no position, and its records can be skipped.
  PauseAlarmHours:
    Type: Number
    Default: 12
    MinValue: 12
    MaxValue: 168
    Description: Half of the stream's retention period. The paused alarm fires then.
  FilterPattern1:
    Type: String
    Default: ''
    MaxLength: 4096
    Description: An event filter, as JSON. Lambda discards each record that matches no pattern. A
      pattern on data also discards every record that is not JSON, including compressed records,
      malformed records and, without enhanced fan-out, KPL aggregates. A pattern on another field is
      not supported and can discard every record.
  FilterPattern2: {Type: String, Default: '', MaxLength: 4096}
  FilterPattern3: {Type: String, Default: '', MaxLength: 4096}
  FilterPattern4: {Type: String, Default: '', MaxLength: 4096}
  FilterPattern5: {Type: String, Default: '', MaxLength: 4096}
  BatchSize:
    Type: Number
    Default: 100
    MinValue: 1
    MaxValue: 10000
    Description: Also set this as the function's REDRIVE_BATCH_SIZE
  MaximumBatchingWindowInSeconds: {Type: Number, Default: 0, MinValue: 0, MaxValue: 300}
  ParallelizationFactor:
    Type: Number
    Default: 1
    MinValue: 1
    MaxValue: 10
    Description: Above 1, keys inside aggregated records lose their order
  MaximumRetryAttempts:
    Type: Number
    Default: 2000
    MinValue: 100
    MaxValue: 10000
    Description: Use at least 250, which last about an hour in the local simulation. AWS does not
      document the delay between retries, so they can run out sooner.
  StartingPosition:
    Type: String
    Default: TRIM_HORIZON
    AllowedValues: [TRIM_HORIZON, LATEST, AT_TIMESTAMP]
    Description: CloudFormation cannot change this on an existing mapping
  StartingPositionTimestamp:
    Type: Number
    Default: 0
    MaxValue: 99999999999
    ConstraintDescription: must be in Unix seconds, not milliseconds
    Description: The start time for AT_TIMESTAMP, in Unix seconds
  AlarmTopicArn:
    Type: String
    Default: ''
    Description: The SNS topic to notify. If it is empty, the alarms notify nobody.
  ParkedKeysThreshold:
    Type: Number
    Default: 100
    MinValue: 1
    Description: The number of parked keys at which the parked alarm fires. It must not exceed the
      function's MAX_PARKED_KEYS.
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
  IsPaused: !Equals [!Ref Paused, 'true']
  HasReadMetrics: !Or [!Not [!Condition FanOut], !Condition HasFanOutMetrics, !Condition IsPaused]
  # A template cannot convert hours to minutes, so only the default is evaluated every minute.
  HasHourlyPauseAlarm: !And [!Condition IsPaused, !Not [!Equals [!Ref PauseAlarmHours, 12]]]
  HasFilter1: !Not [!Equals [!Ref FilterPattern1, '']]
  HasFilter2: !Not [!Equals [!Ref FilterPattern2, '']]
  HasFilter3: !Not [!Equals [!Ref FilterPattern3, '']]
  HasFilter4: !Not [!Equals [!Ref FilterPattern4, '']]
  HasFilter5: !Not [!Equals [!Ref FilterPattern5, '']]
  HasFilters: !Or
  - !Condition HasFilter1
  - !Condition HasFilter2
  - !Condition HasFilter3
  - !Condition HasFilter4
  - !Condition HasFilter5
Outputs:
  ParkingTable:
    Value: !If [CreatesTable, !Ref LotTable, !Ref ParkingTableName]
  ParkingConsumer:
    Value: !Ref Consumer
  OnFailureQueueUrl:
    Value: !Ref OnFailure
  MappingId:
    Value: !Ref Mapping
  PauseLimit:
    Condition: IsPaused
    Value: !Sub The consumer is paused. Unread records expire after the stream's retention period,
      which is assumed to be twice ${PauseAlarmHours} hours. The paused alarm fires after
      ${PauseAlarmHours} hours.
