// Connects a Python function to an existing stream. See README.md.
import * as cdk from 'aws-cdk-lib';
import * as dynamodb from 'aws-cdk-lib/aws-dynamodb';
import * as lambda from 'aws-cdk-lib/aws-lambda';
import * as logs from 'aws-cdk-lib/aws-logs';
import * as sns from 'aws-cdk-lib/aws-sns';
import { EmailSubscription } from 'aws-cdk-lib/aws-sns-subscriptions';
import { CfnInclude } from 'aws-cdk-lib/cloudformation-include';

const TEMPLATE = '../../docs/snippet/keyed-consumer.yaml';
const EXAMPLE_STREAM = 'arn:aws:kinesis:eu-west-1:111122223333:stream/orders';
const NAME = 'billing';
const BATCH_SIZE = '100';

const app = new cdk.App();
const streamArn: string = app.node.tryGetContext('stream_arn') ?? EXAMPLE_STREAM;
const streamKeyArn: string = app.node.tryGetContext('stream_key_arn') ?? '';
const alarmEmail: string | undefined = app.node.tryGetContext('alarm_email');
if (!/^arn:[a-z-]+:kinesis:[a-z0-9-]+:\d{12}:stream\/[\w.-]+$/.test(streamArn)) {
  throw new Error(`stream_arn must look like ${EXAMPLE_STREAM}, got ${streamArn}`);
}

// The stack belongs to the stream's account, so it cannot be deployed with the example's ARN.
const { account, region } = cdk.Arn.split(streamArn, cdk.ArnFormat.SLASH_RESOURCE_NAME);
const stack = new cdk.Stack(app, NAME, { env: { account, region } });

const fn = new lambda.Function(stack, 'Function', {
  functionName: NAME,
  runtime: lambda.Runtime.PYTHON_3_13,
  code: lambda.Code.fromAsset('function', { exclude: ['**/__pycache__'] }),
  handler: 'billing.lambda_handler',
  layers: [new lambda.LayerVersion(stack, 'Shardlane', { code: lambda.Code.fromAsset('out/layer') })],
  timeout: cdk.Duration.seconds(30),
  memorySize: 256,
  logGroup: new logs.LogGroup(stack, 'Logs', { retention: logs.RetentionDays.ONE_MONTH }),
  environment: { FAILURE_POLICY: 'park', PARKING_CONSUMER: NAME, REDRIVE_BATCH_SIZE: BATCH_SIZE },
});

const topic = new sns.Topic(stack, 'Alarms');
if (alarmEmail) {
  topic.addSubscription(new EmailSubscription(alarmEmail));
}

const parameters = {
  FunctionName: fn.functionName,
  FunctionRoleName: fn.role!.roleName,
  Consumer: NAME,
  StreamArn: streamArn,
  StreamKeyArn: streamKeyArn,
  AlarmTopicArn: topic.topicArn,
  BatchSize: BATCH_SIZE,
  StartingPosition: 'TRIM_HORIZON',
  CreateDashboard: 'true',
  Paused: 'false',
};

// The consumer. To keep an existing mapping, replace the rest of this file as README.md describes.
// The table is outside the nested stack, so the function has its name before the mapping starts.
const table = new dynamodb.Table(stack, 'ParkingTable', {
  partitionKey: { name: 'pk', type: dynamodb.AttributeType.STRING },
  sortKey: { name: 'sk', type: dynamodb.AttributeType.STRING },
  billingMode: dynamodb.BillingMode.PAY_PER_REQUEST,
  pointInTimeRecoverySpecification: { pointInTimeRecoveryEnabled: true },
  deletionProtection: true,
});
fn.addEnvironment('PARKING_TABLE', table.tableName);

// The nested stack receives the parameters, because CfnInclude cannot put references in conditions.
const consumer = new cdk.NestedStack(stack, 'Consumer', {
  parameters: { ...parameters, ParkingTableName: table.tableName },
});
new CfnInclude(consumer, 'Template', { templateFile: TEMPLATE });
